#!/usr/bin/env bash
# Packs a program of this machine and the module crema_cache as a wheel. Needs Python with venv, PyPI, and on Linux readelf.
# Usage: deploy/python/wheel.sh CREMA DIR
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

version=$("$1" --version | cut -d' ' -f2 | sed 's/-dev$/.dev0/')
if [ "$(uname)" = Darwin ]; then
  platform=macosx_11_0_$(uname -m)
else
  glibc=$(readelf --version-info "$1" | grep -o 'GLIBC_2\.[0-9]*' | cut -d. -f2 | sort -n | tail -n 1)
  platform=manylinux_2_${glibc}_$(uname -m)
fi

base=$work/tree/crema_cache
scripts=$base-$version.data/scripts info=$base-$version.dist-info
mkdir -p "$base" "$scripts" "$info/licenses"
cp "$here"/crema_cache/{*.py,py.typed} "$base"
install -m 0755 "$1" "$scripts/crema"
cp "$here/../../LICENSE" "$info/licenses"
cat - "$here/README.md" >"$info/METADATA" <<END
Metadata-Version: 2.4
Name: crema-cache
Version: $version
Summary: A strongly consistent cache cluster for Redis clients, with a pytest fixture for failovers
License-Expression: Apache-2.0
License-File: LICENSE
Classifier: Framework :: Pytest
Requires-Python: >=3.11
Description-Content-Type: text/markdown

END
cat >"$info/WHEEL" <<END
Wheel-Version: 1.0
Generator: crema
Root-Is-Purelib: false
Tag: py3-none-$platform
END
cat >"$info/entry_points.txt" <<END
[console_scripts]
crema-cache = crema_cache.program:main

[pytest11]
crema_cache = crema_cache.fixtures
END

python3 -m venv "$work/venv"
"$work/venv/bin/pip" install --quiet --disable-pip-version-check wheel==0.45.1
"$work/venv/bin/wheel" pack --dest-dir "$2" "$work/tree" >/dev/null
