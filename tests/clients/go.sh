#!/usr/bin/env bash
# Runs a command in a copy of the Go client, with Go and go-redis. Installs both in PACKAGES if they are missing.
# Usage: tests/clients/go.sh PACKAGES COMMAND...     such as: tests/clients/go.sh target/go go vet
set -euo pipefail

packages=$(realpath -m "${1:?usage: $0 PACKAGES COMMAND...}")
temp=$(mktemp -d)
trap 'rm -rf "$temp"' EXIT
PATH=$packages/go/bin:$PATH

fail() {
  printf 'error: %s\n' "$*" >&2
  exit 1
}

# Whether Go is there. go-redis needs the package slices of Go 1.21, and Debian 12 has Go 1.19.
ensure_go() {
  GO111MODULE=off go list slices >/dev/null 2>&1 && return
  command -v micromamba >/dev/null && micromamba create --quiet --yes -p "$packages/go" -c conda-forge go-nocgo >&2
}

# Only Debian unstable has go-redis 9. Its packages contain only source files, so they are unpacked and not installed.
unpack_go_redis() (
  local mirror options deb dir=$packages/debian
  # shellcheck disable=SC2016 # apt expands this.
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
  [ -n "$mirror" ] && mkdir -p "$dir/lists/partial" && cd "$dir" || return 1
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror unstable main" >sources.list
  options=(-qq -o "Dir::Etc::SourceList=$dir/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::Cache=$dir"
    -o "Dir::State::Lists=$dir/lists" -o "APT::Sandbox::User=$(id -un)")
  apt-get "${options[@]}" update && apt-get "${options[@]}" download \
    golang-github-{redis-go-redis,cespare-xxhash-v2,dgryski-go-rendezvous}-dev || return 1
  for deb in *.deb; do dpkg-deb --extract "$deb" root || return 1; done
  mv root/usr/share/gocode "$packages"
)

ensure_go || fail "Go is missing. Install Go 1.21 or later, or micromamba"
[ -d "$packages/gocode" ] || unpack_go_redis || fail "apt-get could not download go-redis from Debian unstable"

# Without modules, Go resolves the /v9 of an import only for code that is in GOPATH and has a go.mod.
mkdir -p "$temp/src/client"
cp "$(dirname "$0")"/*.go "$temp/src/client"
cd "$temp/src/client"
echo 'module client' >go.mod
GO111MODULE=off CGO_ENABLED=0 GOPATH=$temp:$packages/gocode GOCACHE=$packages/go-cache "${@:2}"
