#!/usr/bin/env bash
# Packs a program and the module crema_cache as a wheel. Needs Python with venv, and PyPI.
# Usage: deploy/python/wheel.sh CREMA VERSION PLATFORM LICENSES DIR     LICENSES has the output of deploy/licenses.sh.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

version=${2/%-dev/.dev0} platform=$3

base=$work/tree/crema_cache
scripts=$base-$version.data/scripts info=$base-$version.dist-info
mkdir -p "$base" "$scripts" "$info/licenses"
cp "$here"/crema_cache/{*.py,py.typed} "$base"
install -m 0755 "$1" "$scripts/crema"
cp "$here/../../LICENSE" "$info/licenses"
cp "$4" "$info/licenses/third-party-licenses.txt"
cat - "$here/README.md" >"$info/METADATA" <<END
Metadata-Version: 2.4
Name: crema-cache
Version: $version
Summary: A strongly consistent cache cluster for Redis clients, with a pytest fixture for failovers
License-Expression: Apache-2.0
License-File: LICENSE
License-File: third-party-licenses.txt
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
"$work/venv/bin/wheel" pack --dest-dir "$5" "$work/tree" >/dev/null
