#!/usr/bin/env bash
# Connects Redis clients to a cluster in four ways, kills the node that each one uses, and prints a Markdown table.
# Usage: CREMA_BIN=target/release/crema tests/clients/run.sh [PATTERN]
# PATTERN selects cells by "client way". It is a regular expression that ignores case, such as 'go-redis|sentinel'.
# CREMA_PACKAGES names a directory that keeps the installed packages for the next run.
# CREMA_PORT is the first of 70 ports.
# CREMA_LOGS names a directory that keeps the logs of each cell.
# The exit code is 0 only if something ran, every client recovered, and no acknowledged INCR was lost.
# If CI is set, a skipped client or way is a failure.
#
# Each program takes a way (address, sentinel or cluster), a number of seconds, and addresses. It uses the default
# settings of its library, and never repeats a call itself. It prints one line for each INCR:
#   MILLISECONDS KEY ok
#   MILLISECONDS KEY failed ERROR
# The keys 0:counter to f:counter are in 14 of the 16 shards, so the killed node leads some of them.
set -euo pipefail

crema=$(realpath "${CREMA_BIN:?Set CREMA_BIN to the program crema.}")
pattern=${1:-}
port=${CREMA_PORT:-21000}
temp=$(mktemp -d)
packages=$(realpath -m "${CREMA_PACKAGES:-$temp/packages}")
logs=$(realpath -m "${CREMA_LOGS:-$temp/logs}")
mkdir -p "$packages" "$logs"
cp "$(dirname "$0")"/{*.{py,mjs,go},go.sh} "$temp"
cd "$temp"
ln -s "$packages"/{venv,node/node_modules} .

# Node N listens on these ports plus N.
redis=$port cluster=$((port + 10)) gossip=$((port + 20)) raft=$((port + 30)) http=$((port + 40))
proxy=$((port + 60))
sentinel=$((port + 50))
# go-redis asks for the slots again only when its copy is 10 seconds old, even if it cannot reach a node.
seconds=16
runs=0
pids=()
touch table notes

# kill_with_children PID: a node is a parent and a child process. The parent dies first, so it cannot report the crash.
kill_with_children() {
  local children
  mapfile -t children < <(pgrep -P "$1")
  kill -9 "$1" "${children[@]}"
  wait "$1"
} 2>/dev/null

stop() {
  local pid
  for pid in $(jobs -pr); do kill_with_children "$pid" || true; done
}
trap 'stop; rm -rf "$temp"' EXIT

# addresses PORT: the addresses of all nodes, with spaces between them.
addresses() {
  echo "127.0.0.1:$(($1 + 1)) 127.0.0.1:$(($1 + 2)) 127.0.0.1:$(($1 + 3))"
}

# ask PORT REQUEST: prints the reply. The request must make the server close the connection.
ask() {
  { printf '%b' "$2" >&0 && timeout 10 cat; } 2>/dev/null <>"/dev/tcp/127.0.0.1/$1"
}

# await WHAT COMMAND...
await() {
  local deadline=$((SECONDS + 30))
  until "${@:2}"; do
    if [ "$SECONDS" -ge "$deadline" ]; then
      tail -n 20 "$log"/*.log >&2
      echo "error: $1 did not start within 30 seconds. If its port is in use, set CREMA_PORT." >&2
      exit 1
    fi
    sleep 0.1
  done
}

is_ready() {
  [[ $(ask $((http + $1)) 'GET /readyz HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n') == HTTP/1.?\ 200* ]]
}

answers_ping() {
  [[ $(ask "$1" 'PING\r\nQUIT\r\n') == +PONG* ]]
}

start_node() {
  "$crema" start --node-id "$1" --shards 16 --initial-members 1,2,3 --seeds "$(addresses "$gossip" | tr ' ' ,)" \
    --redis-addr "127.0.0.1:$((redis + $1))" --redis-cluster-addr "127.0.0.1:$((cluster + $1))" \
    --gossip-addr "127.0.0.1:$((gossip + $1))" --raft-addr "127.0.0.1:$((raft + $1))" \
    --http-addr "127.0.0.1:$((http + $1))" --sentinel-addr "127.0.0.1:$((sentinel + $1))" \
    >>"$log/node-$1.log" 2>&1 &
  pids[$1]=$!
}

# The health check is the usual one for Redis.
start_haproxy() {
  cat >haproxy.cfg <<EOF
listen redis
  bind 127.0.0.1:$proxy
  mode tcp
  timeout connect 1s
  timeout client 1h
  timeout server 1h
  retries 3
  option redispatch 1
  option tcp-check
  tcp-check send PING\r\n
  tcp-check expect string +PONG
  tcp-check send info\ replication\r\n
  tcp-check expect string role:master
  tcp-check send QUIT\r\n
  tcp-check expect string +OK
  default-server check inter 1s on-marked-down shutdown-sessions
  server node1 127.0.0.1:$((redis + 1))
  server node2 127.0.0.1:$((redis + 2))
  server node3 127.0.0.1:$((redis + 3))
EOF
  haproxy -db -f haproxy.cfg -n 100 >"$log/haproxy.log" 2>&1 &
  await HAProxy answers_ping "$proxy"
}

# Prints the node that has received the most INCRs, or nothing if no node has received one.
busiest_node() {
  local node
  for node in 1 2 3; do
    ask $((redis + node)) 'INFO commandstats\r\nQUIT\r\n' |
      sed -nE "s/^cmdstat_incr(by)?:calls=([0-9]+).*/\2 $node/p"
  done | sort -n | tail -n 1 | cut -d' ' -f2
}

# run_cell WAY COMMAND...: writes the text of the cell to the file "cell".
run_cell() {
  local way=$1 node targets kind=address client victim killed_at status=0
  shift
  for node in 1 2 3; do start_node "$node"; done
  for node in 1 2 3; do await "Node $node" is_ready "$node"; done
  case $way in
  'one address') targets=127.0.0.1:$((redis + 1)) ;;
  HAProxy)
    start_haproxy
    targets=127.0.0.1:$proxy
    ;;
  Sentinel) kind=sentinel targets=$(addresses "$sentinel") ;;
  # Cluster clients must also work if they start from the standalone ports. They learn the cluster ports there.
  cluster) kind=cluster targets=$(addresses "$redis") ;;
  esac
  read -ra targets <<<"$targets"
  timeout $((seconds + 30)) "$@" "$kind" "$seconds" "${targets[@]}" >"$log/calls" 2>"$log/client.log" &
  client=$!
  while [ ! -s "$log/calls" ] && kill -0 "$client" 2>/dev/null; do sleep 0.1; done
  sleep 2
  victim=$(busiest_node)
  if [ -z "$victim" ]; then
    echo "FAILED: no INCR reached a node" >cell
    return
  fi
  killed_at=$(date +%s%3N)
  kill_with_children "${pids[victim]}" || true
  if [ "$way" = 'one address' ]; then
    sleep 1
    start_node "$victim"
  fi
  wait "$client" || status=$?
  if [ "$status" != 0 ]; then
    echo "FAILED: the program ended with code $status" >cell
  elif ! python3 report.py "$log/calls" "$killed_at" $((redis + victim % 3 + 1)) >cell; then
    echo "FAILED: the counters could not be checked" >cell
  fi
}

# run CLIENT VERSION COMMAND...
run() {
  local name=$1 version=$2 way row='' selected=
  shift 2
  for way in "${ways[@]}"; do
    if ! grep -qiE -e "$pattern" <<<"$name $way"; then
      row+=" - |"
      continue
    fi
    selected=true runs=$((runs + 1))
    log=$logs/$name-${way// /-}
    mkdir -p "$log"
    rm -f "$log"/*.log "$log/calls"
    run_cell "$way" "$@"
    stop
    echo "$name, $way: $(cat cell)" >&2
    if grep -q FAILED cell; then tail -n 5 "$log"/{calls,client.log} >&2; fi
    row+=" $(cat cell) |"
  done
  [ -z "$selected" ] || echo "| $name $version |$row" >>table
}

skip() {
  printf '\n%s\n' "${CI:+FAILED: }$1 was skipped: $2." >>notes
}

# Whether HAProxy is there. On Debian, root installs it.
ensure_haproxy() {
  command -v haproxy >/dev/null && return
  [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null && apt-get install -qq haproxy >/dev/null
}

PATH=$PATH:/usr/sbin
ways=('one address' HAProxy Sentinel cluster)
if ! ensure_haproxy; then
  ways=('one address' Sentinel cluster)
  skip HAProxy "haproxy is not installed"
fi

[ -d venv ] || python3 -m venv "$packages/venv"
venv/bin/pip install --quiet --disable-pip-version-check redis
run redis-py "$(venv/bin/python -c 'import redis; print(redis.__version__)')" venv/bin/python redis_py.py

if command -v npm >/dev/null; then
  [ -d node_modules/ioredis ] || npm install --silent --prefix "$packages/node" ioredis
  run ioredis "$(node -p "require('./node_modules/ioredis/package.json').version")" node ioredis.mjs
else
  skip ioredis "npm is not installed"
fi

if ! ./go.sh "$packages" true; then
  skip go-redis "Go or go-redis could not be installed"
else
  ./go.sh "$packages" go build -o "$temp/go-redis"
  version=$(grep -om1 '[0-9][0-9.]*' "$packages/gocode/src/github.com/redis/go-redis/version.go")
  run go-redis "$version" ./go-redis
fi

if [ "$runs" = 0 ]; then
  echo "No installed client and no way matches '$pattern'. Use a name from $0." >&2
  exit 1
fi
printf '| %s ' Client "${ways[@]}"
echo '|'
printf '|---%.0s' Client "${ways[@]}"
echo '|'
cat table - notes <<'EOF'

"Pause" is the longest time without a successful INCR of one key. "Failed" counts the INCRs that returned an error.
"Extra" counts increments above the number of INCRs that the program issued: the library sent them again by itself.
With one address, the node starts again one second after the kill. In the other ways it stays down.
rueidis, Jedis, Lettuce and Redisson are not in the table, because Debian and conda-forge have no packages of them.
EOF
! grep -q FAILED table notes
