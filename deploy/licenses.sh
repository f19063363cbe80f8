#!/usr/bin/env bash
# Prints the licenses of the crates from which the program is built. Most of them require that a package includes their text.
# Usage: deploy/licenses.sh TRIPLE     Needs jq.
set -euo pipefail
triple=${1:?usage: $0 TRIPLE}
cd "$(dirname "$0")/.."

# Crates with C sources, such as that of Lua, can be build dependencies.
used=$(cargo tree --quiet --locked --package crema-node --edges normal,build --target "$triple" --prefix none)

echo "Crema is built from these crates. Some of them only take part in the build."
cargo metadata --quiet --locked --format-version 1 |
  jq --raw-output --arg used "$used" '($used | split("\n") | map(split(" ")[:2] | join(" "))) as $used
    | .packages[] | "\(.name) v\(.version)" as $crate | select(.source and IN($crate; $used[]))
    | [.manifest_path, "\($crate): \(.license // "see below")", (.authors | join(", "))] | @tsv' |
  while IFS=$'\t' read -r manifest title authors; do
    printf '\n======== %s\n%s\n' "$title" "$authors"
    cd "${manifest%/*}"
    find . -type f \( -iname 'licen[cs]e*' -o -iname 'copying*' -o -iname 'copyright*' -o -iname 'notice*' \) | sort |
      while read -r file; do
        printf '\n-------- %s\n' "${file#./}"
        cat "$file"
      done
    # Lua has its license only in a header.
    [[ $title != lua-src\ * ]] || sed -n '/^\* Copyright/,/^\*\*\*/p' lua-5.1.*/lua.h
  done
