#!/usr/bin/env bash
# Runs the whole-system test once for each seed, and keeps the logs of the runs that fail. It needs root.
#
#   scripts/thrash.sh [--racing] FIRST [LAST]
#
# --racing runs only the short test in which clients race for the same files.
# QUARRY_THRASH_SECONDS is the duration of the faults in each run (default: 360). QUARRY_THRASH_ROUNDS, such as
# Restore,PowerCut, restricts their kinds. docs/internals/thrasher.md describes the test.
set -euo pipefail
cd "$(dirname "$0")/.."
test=every_interface
if [ "${1:-}" = --racing ]; then
  test=racing::
  shift
fi
if ! [[ $* =~ ^[0-9]+(\ [0-9]+)?$ ]]; then
  echo "usage: $0 [--racing] FIRST [LAST]" >&2
  exit 2
fi
export QUARRY_THRASH_SECONDS=${QUARRY_THRASH_SECONDS:-360}
out=$(mktemp -d "${TMPDIR:-/tmp}/quarry-thrasher.XXXXXX")

for seed in $(seq "$1" "${2:-$1}"); do
  logs=$out/$seed
  mkdir "$logs"
  if QUARRY_DRILL_SEED=$seed QUARRY_THRASH_LOGS=$logs \
    scripts/test.sh -p quarry-tests --test thrasher "$test" >"$logs/output" 2>&1; then
    echo "seed $seed passed"
    rm -r "$logs"
  else
    echo "seed $seed failed: see $logs"
  fi
done
# This fails if any run has left its logs.
rmdir "$out" 2>/dev/null
