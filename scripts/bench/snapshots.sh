#!/usr/bin/env bash
# What a snapshot of very many files takes, and what it costs those who change them afterwards, beside the same without snapshots. By hand:
# it takes some minutes, and a gigabyte for a million files.
#
#   scripts/bench/snapshots.sh [FILES]     default: 1000000
#
# QUARRY_BENCH_DIR: where everything goes (default: /var/tmp).
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/env.sh
quarry_build_setup
quarry_build_release
export QUARRY_FILES=${1:-1000000}
scripts/at-fixed-path.sh cargo test --locked --release --workspace --test cluster -- snapshot_figures:: --ignored --nocapture | sed -n 's/^figure | //p'
