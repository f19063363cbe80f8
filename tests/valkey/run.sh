#!/usr/bin/env bash
# Runs Valkey's test suite against Crema. Each unit gets a new cluster. See README.md.
# Usage: run.sh CREMA VALKEY_CHECKOUT [UNIT...]
set -euo pipefail

if [ $# -lt 2 ] || [ ! -f "$2/tests/test_helper.tcl" ]; then
    echo "usage: $0 CREMA VALKEY_CHECKOUT [UNIT...], with a checkout of Valkey 8.0.1" >&2
    exit 2
fi
here=$(dirname "$(realpath "$0")")
crema=$(realpath "$1")
port=${PORT:-23000}
nodes=${NODES:-3}
shards=${SHARDS:-16}
unit_seconds=${UNIT_SECONDS:-900}

work=$(mktemp -d)
cluster=
trap 'stop_cluster; rm -rf "$work"' EXIT

start_cluster() {
    "$crema" dev --shards "$shards" --nodes "$nodes" --redis-port "$port" --redis-cluster-port $((port + 10)) \
        --gossip-port $((port + 20)) --raft-port $((port + 30)) --http-port $((port + 40)) >crema.log 2>&1 &
    cluster=$!
    for _ in $(seq 300); do
        sleep 0.1
        kill -0 "$cluster" 2>/dev/null || break
        # DBSIZE needs a leader for each shard.
        [ "$(redis-cli -p "$port" dbsize 2>&1)" = 0 ] && return
    done
    echo "the cluster did not start:" >&2
    cat crema.log >&2
    exit 1
}

stop_cluster() {
    [ -z "$cluster" ] || { kill -9 "$cluster" && wait "$cluster"; } 2>/dev/null || true
    cluster=
}

# The suite writes files next to its sources.
cp -r "$2/tests" "$work"
cd "$work"
shift 2

all_passed=0
all=0
status=0
for unit in ${*:-$(awk '!/^#/ { print $1 }' "$here/units.txt")}; do
    total=$(awk -v unit="$unit" '$1 == unit { print $2 }' "$here/units.txt")
    [ -n "$total" ] || { echo "unknown unit $unit: choose one of $here/units.txt" >&2; exit 2; }
    started=$SECONDS
    start_cluster
    timeout --foreground "$unit_seconds" tclsh "$here/unit.tcl" "$port" "$unit" >results 2>&1 ||
        echo "the unit ended early, with status $?" >>results
    stop_cluster
    passed=$(grep -ac '^ok: ' results || true)
    failed=$(grep -ac '^err: .* in tests/' results || true)
    echo "$unit: $passed/$total, $failed failed, $((total - passed - failed)) never ran, $((SECONDS - started)) s"
    { grep -av '^ok: ' results || true; grep -a -A1 panicked crema.log; } | sed 's/ in tests\/[^ ]*//; s/^/    /' || true
    all_passed=$((all_passed + passed))
    all=$((all + total))
    least=$(awk -v unit="$unit" '$1 == unit { print $3 }' "$here/units.txt")
    if ! [ "$passed" -ge "$least" ] || grep -aq panicked crema.log; then
        echo "FAILED: $unit must pass $least tests, without a panic"
        status=1
    fi
done
echo "passed: $all_passed/$all in $SECONDS s."
exit $status
