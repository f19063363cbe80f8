#!/usr/bin/env bash
# Builds the program for Linux with glibc 2.17 or later.
# Usage: deploy/release/build.sh x86_64|aarch64 FILE [--no-pgo]
# The program for x86-64 is built twice: the first one runs train.py, and its profile guides the second build.
set -euo pipefail
[[ $# -ge 2 && $1 =~ ^(x86_64|aarch64)$ && ${3:-} =~ ^(--no-pgo)?$ ]] || {
  echo "usage: $0 x86_64|aarch64 FILE [--no-pgo]" >&2
  exit 2
}
triple=$1-unknown-linux-gnu result=$(realpath -m "$2")
cd "$(dirname "$0")/../.."
. deploy/release/tools.sh
dir=$PWD/target/release-build

# Build scripts need the compiler of this machine, too.
for arch in x86_64 aarch64; do
  name=${arch}_unknown_linux_gnu prefix=$arch-conda-linux-gnu
  export "CC_$name=$prefix-gcc" "AR_$name=$prefix-ar" "CARGO_TARGET_${name^^}_LINKER=$prefix-gcc"
done

# build FLAG...
build() {
  local flags=("--remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=cargo" "--remap-path-prefix=$PWD/=" "$@") IFS=$'\x1f'
  CARGO_ENCODED_RUSTFLAGS=${flags[*]} CARGO_PROFILE_DIST_DEBUG=false \
    cargo build --profile dist --locked -p crema-node --bin crema --target "$triple" --target-dir "$dir"
}

if [ "$1" = x86_64 ] && [ $# = 2 ]; then
  rm -rf "$dir/profile"
  build "-Cprofile-generate=$dir/profile"
  python3 -B deploy/release/train.py "$dir/$triple/dist/crema"
  llvm-profdata merge --output "$dir/profile/all" "$dir"/profile/*.profraw
  # By default, LLVM makes code small instead of fast if the training has hardly run it. Its loops then lose their SIMD.
  build "-Cprofile-use=$dir/profile/all" -Cllvm-args=-pgso=false
else
  build
fi
llvm-strip -o "$result" "$dir/$triple/dist/crema"
# conda-forge's gcc makes it search for libraries in the directory of the tools.
patchelf --remove-rpath "$result"
