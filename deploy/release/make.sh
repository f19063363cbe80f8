#!/usr/bin/env bash
# Makes all files of a release for Linux from this commit. Needs root on Debian 12 for x86-64, after `.ci/install --release`.
# Usage: deploy/release/make.sh DIR [PROGRAMS]
# PROGRAMS is a directory with the results of build.sh, named x86_64 and aarch64. Without it, this builds them.
set -euo pipefail
if [ $# = 0 ] || [ -n "$(ls -A "$1" 2>/dev/null)" ]; then
  echo "usage: $0 DIR [PROGRAMS]     DIR must be new or empty" >&2
  exit 2
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
dist=$(realpath -m "$1") programs=$(realpath "${2:-$work}")
cd "$(dirname "$0")/../.."
. deploy/release/tools.sh
version=$(grep -m1 -oP '^version = "\K[^"]+' Cargo.toml)

for names in x86_64:amd64 aarch64:arm64; do
  arch=${names%:*}
  [ $# = 2 ] || deploy/release/build.sh "$arch" "$programs/$arch"
  CREMA_BIN=$programs/$arch deploy/package.sh "$dist" >/dev/null
  # With this file, the next run would replace the packages.
  rm "$dist/SHA256SUMS"
  deploy/release/image.sh "$programs/$arch" "${names#*:}" "$version" "$dist/crema-$version-image-${names#*:}.tar"
done
helm package --destination "$dist" deploy/helm/crema >/dev/null
# This builds each crate from its own file, as the user of a registry would.
cargo package --quiet --locked --config .ci/unoptimised.toml --target-dir target/release-build --package=crema-{core,gossip,shard,node}
cp target/release-build/package/crema-*-"$version".crate "$dist"
deploy/release/checksums.sh "$dist"
ls "$dist"
