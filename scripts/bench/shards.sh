#!/usr/bin/env bash
# Measures what metadata shards cost, on development clusters on this machine. It takes a few minutes.
#
#   scripts/bench/shards.sh QUARRY [--baseline QUARRY] [--rounds N] [--count FILES]
#
# QUARRY is a release build. The baseline is an earlier build, for comparing a cluster with one shard.
# QUARRY_BENCH_DIR is where the clusters go (default: /var/tmp).
set -euo pipefail
exec python3 -B "$(dirname "$0")/harness/shards.py" "$@"
