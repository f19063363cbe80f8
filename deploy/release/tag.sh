#!/usr/bin/env bash
# Prints the commit and the tag of the last line of releases.txt, as commit=… and tag=…. With --create, it makes that tag here.
set -euo pipefail
cd "$(dirname "$0")/../.."

fail() {
  printf 'error: %s\n' "$*" >&2
  exit 1
}

commit=$(git rev-parse --verify "$(awk '/^[0-9a-f]/ { last = $1 } END { print last }' tests/golden/releases.txt)^{commit}")
tag=v$(git show "$commit:Cargo.toml" | sed -n 's/^version = "\(.*\)"$/\1/p')
[[ $tag != *-dev ]] || fail "$commit is $tag: name a commit without -dev in releases.txt"
git cat-file -e "$commit:deploy/release/make.sh" 2>/dev/null ||
  fail "$tag is older than these scripts: add the next release to releases.txt"
present=$(git rev-parse --quiet --verify "refs/tags/$tag^{commit}" || true)
[ "${present:-$commit}" = "$commit" ] || fail "$tag names another commit: raise the version"
[ "${1:-}" != --create ] || [ -n "$present" ] || git tag "$tag" "$commit"
printf 'commit=%s\ntag=%s\n' "$commit" "$tag"
