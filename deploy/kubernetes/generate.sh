#!/usr/bin/env bash
# Writes the manifests of base/ from the chart. Needs Helm.
# Usage: deploy/kubernetes/generate.sh [DIR]
set -euo pipefail
here=$(dirname "$0")

for file in poddisruptionbudget services statefulset; do
  text=$(helm template crema "$here/../helm/crema" --show-only "templates/$file.yaml" | sed '1d; /^# Source:/d; /^$/d')
  printf '%s\n' "# Generated from the chart by generate.sh. Change the chart, and not this file." "$text" >"${1:-$here/base}/$file.yaml"
done
