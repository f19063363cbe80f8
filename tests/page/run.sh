#!/usr/bin/env bash
# Tests the live page in headless Chromium, with a real cluster. Needs Node.js 20, npm and Chromium.
# Usage: tests/page/run.sh target/release/crema [--screenshots DIR]
# With --screenshots, it writes the pictures of the documentation instead.
set -euo pipefail

fail() {
  printf 'error: %s\n' "$*" >&2
  exit 2
}

[ $# = 1 ] || { [ $# = 3 ] && [ "$2" = --screenshots ]; } || fail "usage: $0 CREMA [--screenshots DIR]"
[ -x "$1" ] || fail "$1 is not a program. Build it with cargo build --release."
command -v npm >/dev/null || fail "npm is not on the PATH. Install Node.js."
chromium=$(command -v chromium || command -v chromium-browser || command -v google-chrome) ||
  fail "chromium is not on the PATH. Install it."

temp=$(mktemp -d)
trap 'rm -rf "$temp"' EXIT
cp "$(dirname "$0")/page.mjs" "$temp"
npm install --loglevel error --no-audit --no-fund --prefix "$temp" playwright-core@1 >/dev/null
node "$temp/page.mjs" "$(realpath "$1")" "$chromium" "$temp" "${3:-}"
