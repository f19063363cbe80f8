#!/usr/bin/env bash
# Tests the Helm chart with a real API server and real nodes. Needs root, and the programs of `.ci/install --long`.
# Usage: tests/kubernetes/run.sh CREMA OLD_CREMA     OLD_CREMA is the last release, see .ci/build-old.
set -euo pipefail
here=$(realpath "$(dirname "$0")")

if [ $# != 2 ] || [ ! -x "$1" ] || [ ! -x "$2" ]; then
  echo "usage: $0 CREMA OLD_CREMA" >&2
  exit 2
fi
for programs in helm kubernetes kubectl seaweedfs; do
  PATH=$here/../../target/$programs/bin:$PATH
done
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
git -C "$here/../.." archive "$("$here/../../.ci/earlier-releases" | tail -n 1)" deploy/helm | tar -x -C "$work"
# Nothing reaches the machine's network, and all processes end with the test.
unshare --net --mount --pid --fork --kill-child --mount-proc \
  python3 -Bu "$here/chart.py" "$work" "$(realpath "$1")" "$(realpath "$2")"
