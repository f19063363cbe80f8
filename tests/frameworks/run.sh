#!/usr/bin/env bash
# Runs programs with real frameworks on a cluster, and kills a node meanwhile.
# Usage: tests/frameworks/run.sh target/release/crema [PATTERN [EXCEPT]]
# PATTERN selects frameworks by name. It is a regular expression that ignores case, such as 'lock|limit'.
# EXCEPT leaves out frameworks in the same way.
# CREMA_PACKAGES names a directory that keeps the installed packages for the next run.
# CREMA_NODES is the number of nodes, 3 by default. CREMA_SHARDS is that of the shards, 16 by default.
# CREMA_PORT is the first of 50 ports for the cluster.
# The exit code is 0 only if something ran and nothing failed. If CI is set, a skipped language is a failure.
set -euo pipefail

crema=$(realpath "$1")
pattern=${2:-} except=${3:-^$}
port=${CREMA_PORT:-16379}
temp=$(mktemp -d)
packages=$(realpath -m "${CREMA_PACKAGES:-$temp/packages}")
mkdir -p "$packages"
cp -r "$(dirname "$0")"/{python,node,ruby,php} "$temp"
cd "$temp"
ln -s "$packages"/{venv,arq,agents,llama,mem0,node/node_modules} .
export CREMA_SECONDS=8
nodes=${CREMA_NODES:-3}
shards=${CREMA_SHARDS:-16}
runs=0
touch table

stop() {
  jobs -pr | xargs -r kill || true
  wait
}
trap 'stop; rm -rf "$temp"' EXIT

start_cluster() {
  # The loop below must not find the "ready" of the previous cluster.
  : >cluster.log
  "$crema" dev --processes --shards "$shards" --nodes "$nodes" --redis-port "$port" --redis-cluster-port $((port + 10)) \
    --gossip-port $((port + 20)) --raft-port $((port + 30)) --http-port $((port + 40)) >>cluster.log 2>&1 &
  until grep -q '^ready' cluster.log; do
    kill -0 $!
    sleep 0.1
  done
}

# Prints the node that leads the first shard. All requests over several shards need it.
leader() {
  {
    printf 'CLUSTER NODES\r\nQUIT\r\n' >&0
    awk 'index($0, " 0-") { print substr($1, 40) }'
  } <>"/dev/tcp/127.0.0.1/$port"
}

# fail NODE FAULT LEADER: kills the node after the program has created the file "started".
fail() {
  local pid command
  pid=$(awk -v node="$1" '$1 == node { print $NF }' cluster.log)
  read -ra command < <(ps -ww -o args= -p "$pid" | sed 's/.* start //; s/--stop-with-stdin//')
  until [ -e started ]; do sleep 0.1; done
  sleep 3
  [ "$(leader)" = "$3" ] || touch moved
  kill -9 "$pid"
  touch killed
  if [ "$2" = node ] || [ "$2" = both ]; then
    sleep 1
    exec "$crema" start "${command[@]}" >>cluster.log 2>&1
  fi
}

# run FRAMEWORK VERSION FAULT COMMAND...
# Programs connect to the first two nodes of CREMA_URLS. FAULT says which node is killed:
#   leader  The leader of the first shard. It has no clients.
#   first   The first node. It does not lead the first shard.
#   node    The same, and it restarts.
#   both    The first node, which also leads the first shard. It restarts.
run() {
  local name=$1 version=$2 fault=$3 result=ok leader first victim urls=
  shift 3
  grep -iE -e "$pattern" <<<"$name" | grep -qviE -e "$except" || return 0
  runs=$((runs + 1))
  printf '\n%s %s\n' "$name" "$version"
  rm -f started killed moved
  : >summary
  start_cluster
  leader=$(leader)
  if [ "$fault" = both ]; then first=$leader; else first=$((leader % nodes + 1)); fi
  if [ "$fault" = leader ]; then victim=$leader; else victim=$first; fi
  for i in 0 1 2; do urls+=,redis://127.0.0.1:$((port + (first - 1 + i) % nodes)); done
  fail "$victim" "$fault" "$leader" &
  CREMA_URLS=${urls#,} CREMA_FAULT=$fault timeout 300 "$@" && [ -e killed ] || result=FAILED
  [ ! -e moved ] || result="FAILED: the leader changed before the kill. Run it again."
  stop
  row "$name" "$version" "$result $(cat summary)" | tee -a table
}

# run_queue FRAMEWORK VERSION COMMAND...
run_queue() {
  local name=$1 version=$2 count=(python3 python/count_jobs.py "${@:3}")
  run "$name jobs, leader killed" "$version" leader "${count[@]}"
  run "$name jobs, workers' node killed" "$version" node "${count[@]}"
  run "$name jobs, both killed" "$version" both "${count[@]}"
}

row() {
  printf '%-46s %-10s %s\n' "$@"
}

skip() {
  row "$1" - "${CI:+FAILED: }skipped: $2" >>table
}

# pip_install ENVIRONMENT PACKAGE...
pip_install() {
  [ -d "$1" ] || python3 -m venv "$packages/$1"
  "$1/bin/pip" install --quiet --disable-pip-version-check "${@:2}"
}

if command -v python3 >/dev/null; then
  pip_install venv cachelib celery django flask flask-caching redis aiocache django-redis dogpile.cache \
    flask-limiter pottery redlock-py rq dramatiq huey channels-redis
  pip_install agents langgraph langgraph-checkpoint-redis redisvl langchain-redis litellm redis-om
  # These need an older redis-py.
  pip_install arq arq
  pip_install llama llama-index-vector-stores-redis
  pip_install mem0 mem0ai 'redis<6' redisvl
  version() { basename "${2:-venv}"/lib/*/site-packages/"${1//[-.]/_}"-*.dist-info .dist-info | cut -d- -f2; }
  run Flask-Caching "$(version flask-caching)" leader venv/bin/python python/flask_cache.py
  run cachelib "$(version cachelib)" leader venv/bin/python python/cachelib_cache.py
  run Django "$(version django)" leader venv/bin/python python/django_cache.py
  run "Celery results" "$(version celery)" leader venv/bin/python python/celery_results.py
  run "redis-py client-side cache" "$(version redis)" leader venv/bin/python python/client_cache.py
  run "redis-py, its node killed" "$(version redis)" first venv/bin/python python/failover.py
  run "redis-py Lock" "$(version redis)" leader venv/bin/python python/redis_lock.py
  run "redis-py WATCH" "$(version redis)" leader venv/bin/python python/redis_watch.py
  run redlock-py "$(version redlock-py)" leader venv/bin/python python/redlock_lock.py
  run pottery "$(version pottery)" leader venv/bin/python python/pottery_lock.py
  run Flask-Limiter "$(version flask-limiter)" leader venv/bin/python python/flask_limit.py
  run django-redis "$(version django-redis)" leader venv/bin/python python/django_redis_cache.py
  run dogpile.cache "$(version dogpile.cache)" leader venv/bin/python python/dogpile_cache.py
  run aiocache "$(version aiocache)" leader venv/bin/python python/aiocache_cache.py
  EXPLAIN=1 run_queue Celery "$(version celery)" venv/bin/python python/celery_jobs.py
  EXPLAIN=1 run_queue RQ "$(version rq)" venv/bin/python python/rq_jobs.py
  run_queue Dramatiq "$(version dramatiq)" venv/bin/python python/dramatiq_jobs.py
  run_queue arq "$(version arq arq)" arq/bin/python python/arq_jobs.py
  run_queue huey "$(version huey)" venv/bin/python python/huey_jobs.py
  run_queue channels_redis "$(version channels-redis)" venv/bin/python python/channels_jobs.py
  # Otherwise, two libraries call their makers.
  export MEM0_TELEMETRY=false MEM0_DIR=$temp/memories LITELLM_LOCAL_MODEL_COST_MAP=true
  search() { run "Search, $1" "$(version "$2" "${4:-agents}")" leader "${4:-agents}/bin/python" "python/$3"; }
  search LangGraph langgraph-checkpoint-redis langgraph_memory.py
  search RedisVL redisvl redisvl_search.py
  search langchain-redis langchain-redis langchain_store.py
  search LiteLLM litellm litellm_cache.py
  search mem0 mem0ai mem0_memory.py mem0
  search "Redis OM for Python" redis-om redis_om_models.py
  search LlamaIndex llama-index-vector-stores-redis llama_store.py llama
else
  skip Python "python3 is not installed"
fi

if command -v npm >/dev/null; then
  npm install --silent --prefix "$packages/node" redis connect-redis express express-session \
    socket.io socket.io-client @socket.io/redis-adapter @socket.io/redis-streams-adapter ioredis redlock@4 \
    rate-limiter-flexible express-rate-limit rate-limit-redis keyv @keyv/redis cache-manager bullmq \
    redis-om @langchain/redis @langchain/core redis4@npm:redis@4
  version() { node -p "require('./node_modules/$1/package.json').version"; }
  run "node-redis client-side cache" "$(version redis)" leader node node/client_cache.mjs
  run connect-redis "$(version connect-redis)" leader node node/sessions.mjs
  run Socket.IO "$(version socket.io)" leader node node/socket_io.mjs
  ADAPTER=sharded run "Socket.IO, sharded adapter" "$(version socket.io)" leader node node/socket_io.mjs
  run "redlock for Node.js" "$(version redlock)" leader node node/redlock.mjs
  CLIENT=ioredis run "rate-limiter-flexible, ioredis" "$(version rate-limiter-flexible)" leader \
    node node/rate_limiter.mjs
  run "rate-limiter-flexible, node-redis" "$(version rate-limiter-flexible)" leader node node/rate_limiter.mjs
  run express-rate-limit "$(version express-rate-limit)" leader node node/express_limit.mjs
  run Keyv "$(version keyv)" leader node node/keyv.mjs
  run cache-manager "$(version cache-manager)" leader node node/cache_manager.mjs
  run_queue BullMQ "$(version bullmq)" node node/bullmq.mjs
  for layout in "1 0" "0 1"; do
    run "BullMQ beside a cache in database ${layout% *}" "$(version bullmq)" leader \
      node node/beside_cache.mjs "${layout% *}" "${layout#* }" python3 python/count_jobs.py node node/bullmq.mjs
  done
  run_queue "Socket.IO streams" "$(version @socket.io/redis-streams-adapter)" node node/socket_io_jobs.mjs
  run "Search, Redis OM for Node.js" "$(version redis-om)" leader node node/redis_om.mjs
  run "Search, @langchain/redis" "$(version @langchain/redis)" leader node node/langchain.mjs
else
  skip Node.js "npm is not installed"
fi

# ensure_packages PROGRAM PACKAGE...: whether the packages are there. Root installs them, if the program is there.
ensure_packages() {
  command -v "$1" >/dev/null && command -v dpkg >/dev/null || return 1
  shift
  dpkg -s "$@" >/dev/null 2>&1 || { [ "$(id -u)" = 0 ] && { apt-get install -qq "$@" >/dev/null || exit 1; }; }
}

version() { dpkg-query -W -f '${source:Upstream-Version}' "$1" | cut -d+ -f1; }

if ensure_packages ruby ruby-activesupport ruby-redis ruby-sidekiq; then
  run "Rails cache" "$(version ruby-activesupport)" leader ruby ruby/rails_cache.rb
  EXPLAIN=1 run_queue Sidekiq "$(version ruby-sidekiq)" ruby ruby/sidekiq_jobs.rb
else
  skip Ruby "ruby, ruby-activesupport, ruby-redis and ruby-sidekiq are not installed"
fi

if ensure_packages php php-redis php-symfony-cache php-symfony-lock; then
  run "Symfony cache" "$(version php-symfony-cache)" leader php php/symfony_cache.php
  run "Symfony Lock" "$(version php-symfony-lock)" leader php php/symfony_lock.php
  run "PHP sessions with locking" "$(php -r 'echo phpversion("redis");')" leader php php/sessions.php
else
  skip PHP "php, php-redis, php-symfony-cache and php-symfony-lock are not installed"
fi

echo
row framework version result
cat table
if [ "$runs" = 0 ]; then
  echo "No installed framework matches '$pattern'. Use a name from $0." >&2
  exit 1
fi
! grep -q FAILED table
