#!/usr/bin/env bash
# Drills: a cluster of real processes in network namespaces, a load, faults, and a comparison of all that was acknowledged.
#
#   scripts/drills.sh [NAME...]      the drills with these names (all if left out), in all shapes and durations
#   scripts/drills.sh figures        how long reads, writes and metadata stand still when a server dies
#
# QUARRY_DRILL_SEEDS="1 2 3" runs each drill once a seed (default: 1), QUARRY_DRILL_SEED=7 only that one. QUARRY_DRILLS=short
# takes what scripts/test.sh --long takes: a few minutes for all. What was injected, what shows that it took effect, and the
# ends of the servers' logs when a drill fails are in the folder that is named at the end, beside the table of results.
#
# QUARRY_READ_TRANSPORT=quic or tcp makes large reads use only that transport. QUARRY_DRILL_READ_ENCRYPTION=off switches
# off the encryption of reads over TCP. QUARRY_BINARY names the quarry to use instead of building one.
set -uo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
quarry_build_setup
quarry_install iproute2 nftables e2fsprogs util-linux procps
seeds=${QUARRY_DRILL_SEED:-${QUARRY_DRILL_SEEDS:-1}}
export QUARRY_DRILLS=${QUARRY_DRILLS:-long}
out=$(mktemp -d "${TMPDIR:-/tmp}/quarry-drills.XXXXXX")

# Drills are tested with debug assertions; figures are measured with the binary that users run.
if [ "${1:-}" = figures ]; then
  [ -n "${QUARRY_BINARY:-}" ] || quarry_build_release || exit 1
  export QUARRY_BINARY=${QUARRY_BINARY:-$CARGO_TARGET_DIR/release/quarry}
  which=(--ignored drills::figures::)
else
  scripts/at-fixed-path.sh cargo build --locked --workspace --bins || exit 1
  which=("${@:-drills::}")
fi

failed=0
for seed in $seeds; do
  # One after the other: each takes the whole machine and measures time.
  QUARRY_DRILL_SEED=$seed scripts/at-fixed-path.sh cargo test --locked --workspace --test cluster -- \
    --nocapture --test-threads=1 "${which[@]}" >"$out/seed-$seed.log" 2>&1 || failed=1
  grep -E '^test .* (ok|FAILED)$|(ok|FAILED)$' "$out/seed-$seed.log" | sort | uniq -c | sed "s/^/seed $seed: /"
done
{
  printf 'drill | seed | took | operations | faults | longest gaps in s\n'
  cat "$out"/seed-*.log | sed -n 's/^drill | //p'
} | column -t -s '|' | tee "$out/table"
cat "$out"/seed-*.log | sed -n 's/^figure | //p' | column -t -s '|' | tee "$out/figures"
grep -hE "^(Error|error|thread .* panicked)" "$out"/seed-*.log && failed=1
echo "logs: $out" >&2
exit $failed
