#!/usr/bin/env bash
# Usage: deploy/release/checksums.sh DIR
set -euo pipefail
cd "$1"
shasum -a 256 crema* >SHA256SUMS
