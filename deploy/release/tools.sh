# shellcheck shell=bash
# Fetches the tools of a release from conda-forge, and puts them into the PATH. Source it, on Linux for x86-64.
# Both architectures use one Rust. llvm-tools must have its version of LLVM, and the sysroots decide the oldest glibc.

tools=$(realpath -m "$(dirname "${BASH_SOURCE[0]}")/../../target/release-tools")
packages=(rust=1.94 rust-std-aarch64-unknown-linux-gnu=1.94 llvm-tools=21 gcc_impl_linux-{64,aarch64}"=14"
  sysroot_linux-{64,aarch64}"=2.17" patchelf kubernetes-helm)
if [ "$(cat "$tools/packages" 2>/dev/null)" != "${packages[*]}" ]; then
  rm -rf "$tools"
  micromamba create --quiet --yes --prefix "$tools" --channel conda-forge "${packages[@]}"
  # Each system has this library, but the sysroot lacks it.
  cp "$tools"/lib/gcc/aarch64-*/*/libgcc_s.so.1 "$tools/aarch64-conda-linux-gnu/sysroot/lib64"
  echo "${packages[*]}" >"$tools/packages"
fi
PATH=$tools/bin:$PATH
# For qemu-user, which runs the program for ARM64.
export QEMU_LD_PREFIX=$tools/aarch64-conda-linux-gnu/sysroot
