#!/usr/bin/env bash
# Runs an unpacked image as OpenShift does: with an arbitrary user id in group 0, no capabilities and a read-only root.
# Usage: tests/install/container.sh BUNDLE ARGUMENT...     ENTRYPOINT replaces that of the image.
# The container has a new volume at /var/lib/crema, and the loopback of this machine.
set -euo pipefail
own=$(mktemp -d "$1.XXXXXX")
cp --archive "$1/rootfs/var/lib/crema" "$own/volume"
arguments=$(printf '%s\n' "${@:2}" | jq --raw-input . | jq --slurp .)
jq --arg root "$1/rootfs" --arg volume "$own/volume" --argjson arguments "$arguments" '
  .root = {path: $root, readonly: true}
  | .process += {terminal: false, capabilities: {}, rlimits: [], user: {uid: 1000730000, gid: 0}}
  | .process.args = [env.ENTRYPOINT // .process.args[0]] + $arguments
  | .linux.namespaces -= [{type: "network"}]
  | .mounts += [{source: $volume, destination: "/var/lib/crema", options: ["bind"]}]' "$1/config.json" >"$own/config.json"
exec runc --root "$own/state" run --bundle "$own" "crema-${own##*.}"
