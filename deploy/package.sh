#!/usr/bin/env bash
# Builds the packages of this commit: an archive, the crates and, where their tools are installed, a Debian package and a wheel.
# Usage: deploy/package.sh [DIR]     DIR is target/dist by default.
# CREMA_BIN names a program to pack instead of a build with the profile dist. tests/install/run.sh tests the result.
set -euo pipefail
umask 022

root=$(cd "$(dirname "$0")/.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
dist=${1:-$root/target/dist}
mkdir -p "$dist"
dist=$(cd "$dist" && pwd)
[ -z "${CREMA_BIN:-}" ] || cp "$CREMA_BIN" "$work/crema"
cd "$root"
target=${CARGO_TARGET_DIR:-target}
# The last one is not for a registry: it replaces a crate of that name, see Cargo.toml.
crates=(crema-core crema-gossip crema-shard crema-node protobuf-build)

if [ -z "${CREMA_BIN:-}" ]; then
  cargo build --profile dist --locked -p crema-node --bin crema
  cp "$target/dist/crema" "$work"
fi
strip "$work/crema"
number=$("$work/crema" --version | cut -d' ' -f2)
# The time lets dpkg order programs that have the same number. With a tilde, 0.2.0~dev comes before 0.2.0.
version=${number/-/\~}+$(TZ=UTC git log -1 --abbrev=10 --date=format-local:%Y%m%d%H%M%S --format=%cd.%h)
git diff --quiet HEAD || version=$version.modified

# pack NAME: makes an archive from this directory of $work.
pack() {
  tar -czf "$work/out/$1.tar.gz" --owner=0 --group=0 -C "$work" "$1"
}

# lay_out PREFIX ZSH_DIRECTORY: the files of both the archive and the Debian package.
lay_out() {
  local share=$1/share
  mkdir -p "$1/bin" "$share"/{crema,doc/crema,bash-completion/completions,fish/vendor_completions.d,"zsh/$2"}
  install -m 0755 "$work/crema" "$1/bin"
  install -m 0644 crema.sample.toml "$share/crema"
  install -m 0644 deploy/systemd/crema.toml "$share/crema/cluster.toml"
  install -m 0644 README.md CHANGELOG.md docs/upgrading.md "$share/doc/crema"
  install -m 0644 LICENSE "$share/doc/crema/copyright"
  "$work/crema" completions bash >"$share/bash-completion/completions/crema"
  "$work/crema" completions zsh >"$share/zsh/$2/_crema"
  "$work/crema" completions fish >"$share/fish/vendor_completions.d/crema.fish"
  "$work/crema" man "$share/man/man1"
  gzip -9n "$share"/man/man1/*
}

archive() {
  local name
  name=crema-$version-$(rustc --print host-tuple)
  lay_out "$work/$name" site-functions
  install -m 0644 deploy/systemd/crema.service "$work/$name/share/crema"
  pack "$name"
}

debian_package() {
  local tree=$work/debian/crema libraries
  lay_out "$tree/usr" vendor-completions
  mkdir -p "$tree"/{DEBIAN,etc/crema,usr/lib/systemd/system}
  sed 's|/usr/local/bin/|/usr/bin/|' deploy/systemd/crema.service >"$tree/usr/lib/systemd/system/crema.service"
  install -m 0644 deploy/debian/crema.toml "$tree/etc/crema"
  install -m 0755 deploy/debian/{postinst,prerm,postrm} "$tree/DEBIAN"
  echo /etc/crema/crema.toml >"$tree/DEBIAN/conffiles"
  # dpkg-shlibdeps runs only beside this file.
  touch "$work/debian/control"
  libraries=$(cd "$work" && dpkg-shlibdeps -O "$tree/usr/bin/crema")
  cat - deploy/debian/control >"$tree/DEBIAN/control" <<END
Package: crema
Version: $version
Architecture: $(dpkg --print-architecture)
Depends: ${libraries#shlibs:Depends=}, passwd, procps
Installed-Size: $(du -sk "$tree" | cut -f1)
END
  dpkg-deb --root-owner-group --build "$tree" "$work/out" >/dev/null
}

# No registry has the crates. So they also come as one workspace, in which they find each other.
crates() {
  local name=crema-$version-crates crate
  cargo package --quiet --locked --no-verify --exclude-lockfile --allow-dirty --target-dir "$work" \
    "${crates[@]/#/--package=}"
  cp "$work"/package/crema-*.crate "$work/out"
  mkdir "$work/$name"
  cp Cargo.lock LICENSE "$work/$name"
  {
    printf '[workspace]\nresolver = "3"\nmembers = ["crema-*"]\n\n'
    sed -nE '/^\[profile.(release|dist)\]/,/^$/p' Cargo.toml
    printf '[patch.crates-io]\n'
  } >"$work/$name/Cargo.toml"
  for crate in "${crates[@]}"; do
    mkdir "$work/$name/$crate"
    tar -xmzf "$work/package/$crate"-*.crate --strip-components=1 -C "$work/$name/$crate"
    printf '%s = { path = "%s" }\n' "$crate" "$crate" >>"$work/$name/Cargo.toml"
  done
  cargo update --quiet --workspace --manifest-path "$work/$name/Cargo.toml"
  pack "$name"
}

mkdir "$work/out"
archive
crates
if command -v dpkg-shlibdeps >/dev/null; then
  debian_package
else
  echo "There is no Debian package, because dpkg-dev is not installed." >&2
fi
if python3 -c 'import ensurepip' 2>/dev/null; then
  deploy/python/wheel.sh "$work/crema" "$work/out"
else
  echo "There is no wheel, because Python with venv is not installed." >&2
fi
(cd "$work/out" && shasum -a 256 crema* >SHA256SUMS)
# The patterns in docs/installing.md must match the files of one build.
[ ! -f "$dist/SHA256SUMS" ] || (cd "$dist" && grep -o 'crema[^/]*$' SHA256SUMS | xargs rm -f)
cp "$work"/out/* "$dist"
echo "In $dist:"
ls "$work/out"
