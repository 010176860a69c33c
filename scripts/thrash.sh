#!/usr/bin/env bash
# Runs the whole-system test once for each seed, and keeps the logs of the runs that fail. It needs root.
#
#   scripts/thrash.sh [--racing | --racing-on-6.1 | --soak] FIRST [LAST]
#
# --soak runs for 90 minutes, never restarts some of the processes, and checks that their usage levels off.
# --racing runs only the short test in which clients race for the same files, and --racing-on-6.1 runs it on Linux 6.1.
# QUARRY_THRASH_SECONDS is the duration of the faults in each run (default: 360). QUARRY_THRASH_ROUNDS, such as
# Restore,PowerCut, restricts their kinds. docs/internals/thrasher.md describes the test.
set -euo pipefail
cd "$(dirname "$0")/.."
test=every_interface
case ${1:-} in
  --racing) test=racing::clients && shift ;;
  --racing-on-6.1) test=linux_6_1 && shift ;;
  # With this little memory, caches and write buffers are full in the first third, and later growth is a leak.
  --soak) export QUARRY_THRASH_SOAK=1 QUARRY_MEMORY_MIB=256 QUARRY_THRASH_SECONDS=${QUARRY_THRASH_SECONDS:-5400} && shift ;;
esac
if ! [[ $* =~ ^[0-9]+(\ [0-9]+)?$ ]]; then
  echo "usage: $0 [--racing | --racing-on-6.1 | --soak] FIRST [LAST]" >&2
  exit 2
fi
export QUARRY_THRASH_SECONDS=${QUARRY_THRASH_SECONDS:-360}
out=$(mktemp -d "${TMPDIR:-/tmp}/quarry-thrasher.XXXXXX")

for seed in $(seq "$1" "${2:-$1}"); do
  logs=$out/$seed
  mkdir "$logs"
  if QUARRY_DRILL_SEED=$seed QUARRY_THRASH_LOGS=$logs \
    scripts/test.sh -p quarry-tests --test thrasher --success-output final "$test" >"$logs/output" 2>&1; then
    grep -h -E 'of the soak|at the start' "$logs/output" || true
    echo "seed $seed passed"
    rm -r "$logs"
  else
    echo "seed $seed failed: see $logs"
  fi
done
# This fails if any run has left its logs.
rmdir "$out" 2>/dev/null
