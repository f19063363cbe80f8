#!/usr/bin/env bash
# Assembles the container image from a built program, without a container engine. Needs root, jq, mmdebstrap, umoci and skopeo.
# Usage: deploy/release/image.sh CREMA amd64|arm64 TAG FILE
# The result is a file for `docker load`. It behaves like the image of deploy/Dockerfile.
set -euo pipefail
umask 022
[ $# = 4 ] || {
  echo "usage: $0 CREMA amd64|arm64 TAG FILE" >&2
  exit 2
}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
base=$work/base image=$work/image:crema

# The chart's hooks and jobs need the tools, and `kubectl cp` needs tar. No program of the other architecture runs.
mmdebstrap --quiet --variant=extract --architectures="$2" --skip=check/qemu,essential/unlink,cleanup/apt/cache \
  --include=base-files,libc-bin,libgcc-s1,dash,coreutils,grep,tar,curl,ca-certificates bookworm "$base"
# Scanners read this list of packages.
mkdir -p "$base/var/lib/dpkg/status.d"
for package in "$base"/var/cache/apt/archives/*.deb; do
  dpkg-deb --field "$package" >"$base/var/lib/dpkg/status.d/$(dpkg-deb --field "$package" Package)"
done
cat "$base"/usr/share/ca-certificates/mozilla/*.crt >"$base/etc/ssl/certs/ca-certificates.crt"
echo 'hosts: files dns' >"$base/etc/nsswitch.conf"
printf 'root:x:0:0::/root:/bin/sh\ncrema:x:10001:10001::/var/lib/crema:/bin/sh\n' >"$base/etc/passwd"
printf 'root:x:0:\ncrema:x:10001:\n' >"$base/etc/group"
rm -rf "${base:?}"/{dev/*,etc/{apt,hostname,resolv.conf},var/{cache,lib}/apt,usr/share/{info,locale,man},usr/lib/*/gconv}
find "$base/usr/share/doc" -type f ! -name copyright -delete

install -D -m 0755 "$1" "$work/own/usr/local/bin/crema"
install -D -m 0644 "$(dirname "$0")/../../LICENSE" "$work/own/usr/share/doc/crema/copyright"
[ "$2" = amd64 ] && arch=x86_64 || arch=aarch64
"$(dirname "$0")/../licenses.sh" "$arch-unknown-linux-gnu" >"$work/own/usr/share/doc/crema/third-party-licenses.txt"
# A new volume gets this owner. Under another user id, a container is in group 0.
install -d -o 10001 -g 0 -m 0770 "$work/own/var/lib/crema"

umoci init --layout "$work/image"
umoci new --image "$image"
for layer in base own; do
  tar --create --numeric-owner --sort=name --file "$work/layer.tar" -C "$work/$layer" .
  umoci raw add-layer --image "$image" "$work/layer.tar"
done
umoci config --image "$image" --os linux --architecture "$2" --config.user 10001:10001 \
  --config.env PATH=/usr/local/bin:/usr/bin:/bin --config.entrypoint crema --config.cmd start \
  --config.exposedports={8001,9001,6379,7379,8080}/tcp \
  --config.label=org.opencontainers.image.{title=crema,"version=$3",licenses=Apache-2.0}
skopeo copy --quiet "oci:$image" "docker-archive:$work/image.tar:crema:$3"
mv "$work/image.tar" "$4"
