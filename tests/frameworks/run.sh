#!/usr/bin/env bash
# Runs programs with real frameworks on a cluster, and kills a node meanwhile.
# Usage: tests/frameworks/run.sh target/release/crema [PATTERN]
# PATTERN selects frameworks by name. It is a regular expression that ignores case, such as 'lock|limit'.
set -euo pipefail

crema=$(realpath "$1")
pattern=${2:-}
temp=$(mktemp -d)
cp -r "$(dirname "$0")"/{python,node,ruby,php} "$temp"
cd "$temp"
export CREMA_SECONDS=8
export CREMA_URLS=redis://127.0.0.1:16379,redis://127.0.0.1:16380,redis://127.0.0.1:16381
cluster=
runs=0
touch table

stop() {
  [ -z "$cluster" ] || kill "$cluster" || true
  wait
  cluster=
}
trap 'stop; rm -rf "$temp"' EXIT

# run FRAMEWORK VERSION NODE COMMAND...
# The first two nodes have clients. Node 3 has none.
run() {
  local name=$1 version=$2 node=$3 result=ok
  shift 3
  grep -qiE -e "$pattern" <<<"$name" || return 0
  runs=$((runs + 1))
  printf '\n%s %s\n' "$name" "$version"
  # The loop below must not find the "ready" of the previous cluster.
  : >cluster.log
  "$crema" dev --processes --redis-port 16379 --redis-cluster-port 17379 --gossip-port 18001 --raft-port 19001 \
    --http-port 18080 >cluster.log 2>&1 &
  cluster=$!
  until grep -q '^ready' cluster.log; do
    kill -0 "$cluster"
    sleep 0.1
  done
  (sleep 4 && kill -9 "$(awk -v node="$node" '$1 == node { print $NF }' cluster.log)") &
  timeout 60 "$@" || result=FAILED
  stop
  printf '%-34s %-10s %s\n' "$name" "$version" "$result" >>table
}

skip() {
  printf '%-34s %-10s %s\n' "$1" - "skipped: $2" >>table
}

if command -v python3 >/dev/null; then
  python3 -m venv venv
  venv/bin/pip install --quiet cachelib celery django flask flask-caching redis aiocache django-redis dogpile.cache \
    flask-limiter pottery redlock-py
  version() { venv/bin/python -c "from importlib.metadata import version; print(version('$1'))"; }
  run Flask-Caching "$(version flask-caching)" 3 venv/bin/python python/flask_cache.py
  run cachelib "$(version cachelib)" 3 venv/bin/python python/cachelib_cache.py
  run Django "$(version django)" 3 venv/bin/python python/django_cache.py
  run "Celery results" "$(version celery)" 3 venv/bin/python python/celery_results.py
  run "redis-py client-side cache" "$(version redis)" 3 venv/bin/python python/client_cache.py
  run "redis-py, its node killed" "$(version redis)" 1 venv/bin/python python/failover.py
  run "redis-py Lock" "$(version redis)" 3 venv/bin/python python/redis_lock.py
  run "redis-py WATCH" "$(version redis)" 3 venv/bin/python python/redis_watch.py
  run redlock-py "$(version redlock-py)" 3 venv/bin/python python/redlock_lock.py
  run pottery "$(version pottery)" 3 venv/bin/python python/pottery_lock.py
  run Flask-Limiter "$(version flask-limiter)" 3 venv/bin/python python/flask_limit.py
  run django-redis "$(version django-redis)" 3 venv/bin/python python/django_redis_cache.py
  run dogpile.cache "$(version dogpile.cache)" 3 venv/bin/python python/dogpile_cache.py
  run aiocache "$(version aiocache)" 3 venv/bin/python python/aiocache_cache.py
else
  skip Python "python3 is not installed"
fi

if command -v npm >/dev/null; then
  npm install --silent --prefix node redis connect-redis express express-session socket.io socket.io-client \
    @socket.io/redis-adapter ioredis redlock@4 rate-limiter-flexible express-rate-limit rate-limit-redis keyv \
    @keyv/redis cache-manager
  version() { node -p "require('./node/node_modules/$1/package.json').version"; }
  run "node-redis client-side cache" "$(version redis)" 3 node node/client_cache.mjs
  run connect-redis "$(version connect-redis)" 3 node node/sessions.mjs
  run Socket.IO "$(version socket.io)" 3 node node/socket_io.mjs
  ADAPTER=sharded run "Socket.IO, sharded adapter" "$(version socket.io)" 3 node node/socket_io.mjs
  run "redlock for Node.js" "$(version redlock)" 3 node node/redlock.mjs
  CLIENT=ioredis run "rate-limiter-flexible, ioredis" "$(version rate-limiter-flexible)" 3 node node/rate_limiter.mjs
  run "rate-limiter-flexible, node-redis" "$(version rate-limiter-flexible)" 3 node node/rate_limiter.mjs
  run express-rate-limit "$(version express-rate-limit)" 3 node node/express_limit.mjs
  run Keyv "$(version keyv)" 3 node node/keyv.mjs
  run cache-manager "$(version cache-manager)" 3 node node/cache_manager.mjs
else
  skip Node.js "npm is not installed"
fi

# ensure_packages PROGRAM PACKAGE...: whether the packages are there. Root installs them, if the program is there.
ensure_packages() {
  command -v "$1" >/dev/null && command -v dpkg >/dev/null || return 1
  shift
  dpkg -s "$@" >/dev/null 2>&1 || { [ "$(id -u)" = 0 ] && apt-get install -qq "$@" >/dev/null; }
}

if ensure_packages ruby ruby-activesupport ruby-redis; then
  run "Rails cache" "$(ruby -r active_support -e 'puts ActiveSupport::VERSION::STRING')" 3 ruby ruby/rails_cache.rb
else
  skip Ruby "ruby, ruby-activesupport and ruby-redis are not installed"
fi

if ensure_packages php php-redis php-symfony-cache; then
  run "Symfony cache" "$(dpkg-query -W -f '${Version}' php-symfony-cache | cut -d+ -f1)" 3 php php/symfony_cache.php
  run "PHP sessions with locking" "$(php -r 'echo phpversion("redis");')" 3 php php/sessions.php
else
  skip PHP "php, php-redis and php-symfony-cache are not installed"
fi

printf '\n%-34s %-10s %s\n' framework version result
cat table
if [ -n "$pattern" ] && [ "$runs" = 0 ]; then
  echo "No installed framework matches '$pattern'. Use a name from $0." >&2
  exit 1
fi
! grep -q FAILED table
