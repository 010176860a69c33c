#!/usr/bin/env bash
# Runs the tests, and installs what the selected ones need.
#
#   scripts/test.sh                     the quick tier: unit tests, the simulation, and a real cluster through put, get, a
#                                       kill, a snapshot, a backup and a mount
#   scripts/test.sh --cluster           the cluster tier: every interface with real clients, the
#                                       whole-system test and the documentation's examples; needs root
#   scripts/test.sh --long              the long tier: the fault drills, upgrades from each release, pjdfstest, fsx, git,
#                                       SQLite and tar on a mount, the Rust API, and the package; needs root
#   scripts/test.sh --full              all three tiers, with more fuzzing
#   scripts/test.sh -p CRATE [FILTER]   the tests of one crate, such as -p quarry-common placement
#   scripts/test.sh FILTER              the tests of any tier whose names contain FILTER
#
# Other arguments go to `cargo nextest run`. scripts/gate/tier.sh defines the tiers.
set -euo pipefail
cd "$(dirname "$0")/.."
if [[ ${1:-} =~ ^(-h|--help)$ ]]; then exec sed -n '2,/^set /s/^# \?//p' scripts/test.sh; fi
# shellcheck source=scripts/env.sh
. scripts/env.sh
[ "$PWD" -ef "$quarry_cache/source" ] || exec scripts/at-fixed-path.sh scripts/test.sh "$@"

tier='' selection=(--workspace) arguments=()
for argument in "$@"; do
  case $argument in
    --cluster | --long | --full) tier=${argument#--}; continue ;;
    # quarry-features makes one crate's tests use the dependencies that were built for the workspace.
    -p | --package | --package=*) selection=(-p quarry-features) ;;
  esac
  arguments+=("$argument")
done
if [ $# = 0 ]; then
  tier=quick
  selection+=(--exclude quarry-python --exclude quarry-api-tests --exclude quarry-rig --lib --bins --test integration --test simulation --test smoke)
fi
[ -z "$tier" ] || selection+=(--filterset "$(scripts/gate/tier.sh "$tier")")
if [ "$tier" = full ]; then export QUARRY_FUZZ_INPUTS=${QUARRY_FUZZ_INPUTS:-1000000}; fi
# These variables make tests run for as long as the caller wants.
export NEXTEST_PROFILE=default
if [ -n "${QUARRY_SEEDS:-}${QUARRY_MODEL_SEEDS:-}${QUARRY_THRASH_SECONDS:-}" ]; then NEXTEST_PROFILE=soak; fi

quarry_tool cargo-nextest 0.9.132
export QUARRY_NAMESPACES=false QUARRY_KEPT_LOGS=$quarry_cache/test-logs
if unshare --mount --net true 2>/dev/null; then
  QUARRY_NAMESPACES=true
  quarry_install iproute2
elif [[ $tier =~ cluster|long|full ]]; then
  echo "test: --$tier needs root, for namespaces and loop devices" >&2
  exit 2
fi
mkdir -p "$QUARRY_KEPT_LOGS"
find "$QUARRY_KEPT_LOGS" -mindepth 1 -maxdepth 1 -mtime +7 -exec rm -rf {} +

skips=$(scripts/gate/skips.sh)
skip_options=()
if [ -n "$skips" ]; then
  [[ " ${arguments[*]} " == *" -- "* ]] || skip_options=(--)
  while read -r name _; do skip_options+=(--skip "$name"); done <<<"$skips"
  trap 'printf "skipped on this machine:\n%s\n" "$skips" >&2' EXIT
fi

runner="target.'cfg(target_os = \"linux\")'.runner = '$PWD/scripts/gate/isolate.sh'"
report=target/nextest/$NEXTEST_PROFILE/junit.xml status=0
rm -f "$report"
cargo nextest run --locked --config "$runner" "${selection[@]}" "${arguments[@]}" "${skip_options[@]}" || status=$?
if [ -f "$report" ]; then
  echo "the slowest tests:"
  sed -n 's/^ *<testcase name="\([^"]*\)" classname="\([^"@]*\)".* time="\([^"]*\)".*/\3 \2 \1/p' "$report" |
    sort -rn | awk 'NR <= 10 { printf "%7.1f s  %s %s\n", $1, $2, $3 }'
fi >&2
{ [ $status = 0 ] && [ ${#arguments[@]} = 0 ]; } || exit $status

if [[ $tier =~ cluster|full ]]; then cargo test --locked --workspace --doc; fi
if [[ $tier =~ long|full ]]; then
  QUARRY_BINARY=$CARGO_TARGET_DIR/debug/quarry QUARRY_PROGRAMS=short scripts/programs.sh git sqlite tar takeovers
  scripts/gate/api.sh
  scripts/test-package.sh
fi
