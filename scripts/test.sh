#!/usr/bin/env bash
# Runs the tests, and installs what the selected ones need.
#
#   scripts/test.sh                     the quick tier: unit tests, the simulation, and a real cluster through put, get, a
#                                       kill, a snapshot, a backup and a mount
#   scripts/test.sh --cluster           the cluster tier: every interface with real clients, the
#                                       whole-system test and the documentation's examples; needs root
#   scripts/test.sh --long              everything that a release must pass, with a verdict: the gate, the Rust API, 200 new
#                                       simulation seeds, the long tier, real programs, the package and a soak; needs root
#   scripts/test.sh --long AREA...      a part of that: api arm64 backup cli data gate hdfs kubernetes manual metadata mount
#                                       operations other package s3 simulation soak thrasher upgrade volumes
#                                       Both skip what has passed on the same code, unless --again is given.
#   scripts/test.sh --full              --long --again, with more fuzzing
#   scripts/test.sh -p CRATE [FILTER]   the tests of one crate, such as -p quarry-common placement
#   scripts/test.sh FILTER              the tests of any tier whose names contain FILTER
#
# Other arguments go to `cargo nextest run`. scripts/gate/tier.sh defines the tiers.
set -euo pipefail
cd "$(dirname "$0")/.."
if [[ ${1:-} =~ ^(-h|--help)$ ]]; then exec sed -n '2,/^set /s/^# \?//p' scripts/test.sh; fi
for ((at = 1; at <= $#; at++)); do
  others=("${@:1:at-1}" "${@:at+1}")
  case ${!at} in
    --long) exec scripts/gate/long.sh "${others[@]}" ;;
    --full) QUARRY_FUZZ_INPUTS=${QUARRY_FUZZ_INPUTS:-1000000} exec scripts/gate/long.sh --again "${others[@]}" ;;
  esac
done
# shellcheck source=scripts/env.sh
. scripts/env.sh
[ "$PWD" -ef "$quarry_cache/source" ] || exec scripts/at-fixed-path.sh scripts/test.sh "$@"

# The excluded crates have no tests, but --lib and --bins would link a binary for each.
selection=(--workspace --exclude=quarry-{allocator,api-tests,csi,python,rig,simulator})
# Unlike --tests, this includes the targets that `cargo test` omits.
targets=(--lib --bins --test '*')
tier='' arguments=() has_targets=false
for argument in "$@"; do
  case $argument in
    --cluster) tier=cluster; continue ;;
    -p | --package | --package=*)
      # quarry-features makes one crate's tests use the dependencies that were built for the workspace.
      selection=(-p quarry-features)
      [[ $* == *quarry-tests* ]] || targets=(--tests)
      ;;
    --lib | --bin | --bins | --test | --test=* | --tests) has_targets=true ;;
  esac
  arguments+=("$argument")
done
if $has_targets; then targets=(); fi
if [ $# = 0 ]; then tier=quick targets=(--tests); fi
filter=(--run-ignored all)
[ -z "$tier" ] || filter+=(--filterset "$(scripts/gate/tier.sh "$tier")")
# These variables make tests run for as long as the caller wants.
export NEXTEST_PROFILE=default
if [ -n "${QUARRY_SEEDS:-}${QUARRY_MODEL_SEEDS:-}${QUARRY_THRASH_SECONDS:-}" ]; then NEXTEST_PROFILE=soak; fi

quarry_tool cargo-nextest 0.9.132
export QUARRY_NAMESPACES=false QUARRY_KEPT_LOGS=$quarry_cache/test-logs
if unshare --mount --net true 2>/dev/null; then
  QUARRY_NAMESPACES=true
  quarry_install iproute2 jq
elif [ "$tier" = cluster ]; then
  echo "test: --cluster needs root, for namespaces and loop devices" >&2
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
# scripts/gate/long.sh names a file of its own, from which it continues.
[ -n "${QUARRY_RESULTS:-}" ] || { export QUARRY_RESULTS=$quarry_cache/test-results && : >"$QUARRY_RESULTS"; }
if [ "$tier" = quick ]; then
  unmarked=$(cargo nextest list --locked "${selection[@]}" --tests --filterset "not ($(scripts/gate/tier.sh quick))")
  if [ -n "$unmarked" ]; then
    printf "test: 'cargo test' would run these long or root-only tests, so mark them with #[ignore]:\n%s\n" "$unmarked" >&2
    exit 1
  fi
fi
cargo nextest run --locked --config "$runner" "${selection[@]}" "${targets[@]}" "${filter[@]}" "${arguments[@]}" \
  "${skip_options[@]}" || status=$?
if [ -f "$report" ]; then
  echo "the slowest tests:"
  sed -n 's/^ *<testcase name="\([^"]*\)" classname="\([^"@]*\)".* time="\([^"]*\)".*/\3 \2 \1/p' "$report" |
    sort -rn | awk 'NR <= 10 { printf "%7.1f s  %s %s\n", $1, $2, $3 }'
  echo "the tests with the most CPU time:"
  sort -k2rn "$QUARRY_RESULTS" |
    awk '{ all += $2 } NR <= 10 { printf "%7.1f s  %s %s\n", $2 / 100, $3, $4 } END { printf "%7.1f s  in all\n", all / 100 }'
fi >&2
exit $status
