#!/usr/bin/env bash
# Installs Crema into a temporary directory. Each installed program must serve SET and GET through a killed leader.
# Usage: tests/install/run.sh DIR WAY... [-- FLAGS OF CARGO INSTALL]
# DIR has the packages of deploy/package.sh. The ways are archive, debian, wheel, crates and git.
# Needs redis-cli and jq. CREMA_PORT is the first of 50 ports for the cluster.
set -euo pipefail

fail() {
  printf 'error: %s\n' "$*" >&2
  exit 1
}

[ $# -ge 2 ] || fail "usage: $0 DIR WAY... [-- FLAGS OF CARGO INSTALL]"
root=$(realpath "$(dirname "$0")/../..")
dist=$(realpath "$1")
ways=()
while shift && [ $# -gt 0 ] && [ "$1" != -- ]; do ways+=("$1"); done
cargo_flags=("${@:2}")
port=${CREMA_PORT:-15379}
work=$(mktemp -d)

stop() {
  jobs -pr | xargs -r kill || true
  wait
}
trap 'stop; rm -rf "$work"' EXIT

# package PATTERN: the path of a file of the last build.
package() {
  echo "$dist/$(grep -o "crema.*$1\$" "$dist/SHA256SUMS")"
}

expect_files() {
  for file in "$@"; do [ -s "$file" ] || fail "$file is missing"; done
}

# install_from WAY: installs usr/bin/crema below the current directory.
install_from() {
  local shared=(usr/share/{man/man1/crema.1.gz,bash-completion/completions/crema,crema/crema.sample.toml})
  case $1 in
  archive)
    mkdir usr
    tar -xzf "$(package "$(rustc --print host-tuple).tar.gz")" --strip-components=1 -C usr
    expect_files "${shared[@]}" usr/share/crema/crema.service
    ;;
  debian)
    dpkg-deb --extract "$(package .deb)" .
    expect_files "${shared[@]}" etc/crema/crema.toml
    grep -q '^ExecStart=/usr/bin/crema ' usr/lib/systemd/system/crema.service || fail "the unit starts another program"
    ;;
  wheel)
    cp "$(package .whl)" .
    python3 -m venv usr
    usr/bin/pip install --quiet --disable-pip-version-check ./*.whl
    ;;
  crates)
    tar -xzf "$(package crates.tar.gz)" --strip-components=1
    cargo install --quiet --locked --root usr --path crema-node "${cargo_flags[@]}"
    ;;
  git) cargo install --quiet --locked --root usr --git "file://$root" crema-node "${cargo_flags[@]}" ;;
  *) fail "unknown way $1: use archive, debian, wheel, crates or git" ;;
  esac
}

# expect NODE REPLY COMMAND...
expect() {
  local reply
  reply=$(timeout 20 redis-cli -p $((port + $1 - 1)) "${@:3}")
  [ "$reply" = "$2" ] || fail "${*:3} at node $1 returned '$reply' instead of '$2'"
}

serve_through_a_killed_leader() {
  local deadline=$((SECONDS + 60)) leader other
  usr/bin/crema dev --processes --redis-port "$port" --redis-cluster-port $((port + 10)) --gossip-port $((port + 20)) \
    --raft-port $((port + 30)) --http-port $((port + 40)) >cluster.log 2>&1 &
  until grep -qs '^ready' cluster.log; do
    if ! kill -0 $! || [ $SECONDS -gt $deadline ]; then fail "the cluster did not start: $(cat cluster.log)"; fi
    sleep 0.1
  done
  expect 1 OK SET greeting hello
  first_set=$((SECONDS - began))
  leader=$(usr/bin/crema where greeting --json --http-addr 127.0.0.1:$((port + 40)) | jq -e .leader)
  kill -9 "$(awk -v node="$leader" '$1 == node { print $NF }' cluster.log)"
  other=$((leader % 3 + 1))
  expect $other hello GET greeting
  expect $other OK SET greeting again
  expect $((other % 3 + 1)) again GET greeting
  stop
}

test_module() {
  usr/bin/pip install --quiet --disable-pip-version-check --requirement "$root/tests/install/requirements.txt"
  usr/bin/python -B -m pytest --quiet -p no:cacheprovider "$root/tests/install/test_wheel.py"
}

(cd "$dist" && shasum -a 256 --check --quiet SHA256SUMS)
commit=$(git -C "$root" rev-parse HEAD)
for way in "${ways[@]}"; do
  mkdir "$work/$way"
  cd "$work/$way"
  began=$SECONDS
  install_from "$way"
  version=$(usr/bin/crema --version)
  [[ $version == *"commit ${commit:0:10},"* ]] || fail "$way: '$version' is not of the commit $commit"
  serve_through_a_killed_leader
  [ "$way" != wheel ] || test_module
  echo "ok: $way: $version, $first_set s to the first SET"
done
