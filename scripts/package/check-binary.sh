#!/usr/bin/env bash
# Fails if a release binary is too large without its symbols, or contains a test hook: check-binary.sh BINARY
set -euo pipefail
size_max=50000000
fail() { echo "$0: $*" >&2 && exit 1; }

stripped=$(mktemp)
trap 'rm -f "$stripped"' EXIT
strip -o "$stripped" "$1"
size=$(stat --format %s "$stripped")
((size <= size_max)) || fail "$1 has $size bytes when stripped, and the limit is $size_max"
if grep -q QUARRY_TEST_ "$stripped"; then fail "$1 contains a QUARRY_TEST_ hook"; fi
