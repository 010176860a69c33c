#!/usr/bin/env bash
# Runs real servers and clients under simulated faults. docs/internals/simulation.md describes the runs.
#
#   scripts/simulate.sh [--seeds N] [--first N] [--step N] [--jobs N]
#       Runs N seeds (100), from a first one (1), on all cores. It stops after ten failures.
#   scripts/simulate.sh --seed N [--log FILTER]
#       Replays one seed with its logs (quarry=info,simulation=debug), and prints the hash of its trace last.
#   scripts/simulate.sh --planted
#       Builds a copy with planted bugs, and checks that each is caught within five minutes.
#
# With --optimized the build takes minutes, and the same runs are faster.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

refuse() {
  echo "simulate: $*" >&2
  exit 2
}

unset SIMULATE_SEED
SIMULATE_JOBS=$(nproc)
export SIMULATE_JOBS SIMULATE_SEEDS=100 SIMULATE_FIRST=1 SIMULATE_STEP=1 SIMULATE_FAILURES=10
export SIMULATE_LOG=quarry=info,simulation=debug
patch='' compiler=default
while [ $# -gt 0 ]; do
  case $1 in
    -h | --help) exec sed -n '2,/^set /s/^# \?//p' scripts/simulate.sh ;;
    --*=*) set -- "${1%%=*}" "${1#*=}" "${@:2}" ;;
    --planted) patch=tests/tests/simulation/planted-bugs.patch && shift ;;
    --optimized) compiler=optimized && shift ;;
    --log)
      [ -n "${2-}" ] || refuse "--log needs a filter, such as quarry=debug"
      SIMULATE_LOG=$2 && shift 2
      ;;
    --seed | --seeds | --first | --step | --jobs)
      name=${1#--}
      [[ ${2-} =~ ^[[:space:]]*0*([0-9]{1,19})[[:space:]]*$ ]] || refuse "invalid $1 '${2-}': expected a number of up to 19 digits"
      [[ ${BASH_REMATCH[1]} != 0 || $name == seed || $name == first ]] || refuse "$1 must be at least 1"
      export "SIMULATE_${name^^}=${BASH_REMATCH[1]}" && shift 2
      ;;
    *) refuse "unknown option '$1': see --help" ;;
  esac
done
[ "$(uname -m)" = x86_64 ] || refuse "the simulator needs x86-64"

# A copy of the binary, so that a long run does not hold up builds. The next build undoes the patch.
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
# shellcheck disable=SC2016
scripts/at-fixed-path.sh bash -eo pipefail -c '
  [ -z "$1" ] || git apply -C1 "$1"
  export RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/rustc/$3.sh
  binary=$(cargo build --locked -p quarry-features -p quarry-tests --test simulation --message-format json-render-diagnostics |
    sed -n "s/.*\"executable\":\"\([^\"]*simulation-[^\"]*\)\".*/\1/p")
  cp "$binary" "$2/simulation"' bash "$patch" "$scratch" "$compiler"
simulate=("$scratch/simulation" seeds::on_request --exact --ignored --nocapture --quiet)

if [ -z "$patch" ]; then
  "${simulate[@]}" | sed -u '/^\(running 1 test\)\?$/d'
  exit
fi

status=0
for bug in voting cache-lease session-expiry early-ack receipt-epoch live-chunk; do
  SECONDS=0
  found=$(QUARRY_TEST_BUG=$bug SIMULATE_SEEDS=100000 SIMULATE_FAILURES=1 timeout 300 "${simulate[@]}" | grep '^seed ' | head -n 1) || true
  # The seed must pass without the bug.
  if [[ $found =~ ^seed\ ([0-9]+) ]] && SIMULATE_SEED=${BASH_REMATCH[1]} "${simulate[@]}" >/dev/null; then
    echo "$bug: caught after $SECONDS s by ${found:0:300}"
  else
    echo "$bug: NOT CAUGHT $found" && status=1
  fi
done
if QUARRY_TEST_BUG=blocked-write "$scratch/simulation" transport:: >/dev/null; then
  echo "blocked-write: NOT CAUGHT" && status=1
else
  echo "blocked-write: caught by the tests of the transport"
fi
exit $status
