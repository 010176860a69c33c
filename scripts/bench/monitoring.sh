#!/usr/bin/env bash
# Measures what metrics and the audit log cost in metadata throughput. Run it on an idle machine.
#
#   scripts/bench/monitoring.sh [ROUNDS]    (default: 9)
#
# Each round runs `quarry bench meta` on two new clusters of three metaservers, in alternating order. In one of them
# every metaserver writes an audit log, and every server is scraped once a second.
#
# QUARRY: the binary (default: a release build). QUARRY_BASELINE: another binary for the cluster without monitoring,
# such as one from before the counters, which are always on. QUARRY_BENCH_COUNT: files per run (default: 100000).
# QUARRY_BENCH_DIR: where the clusters go (default: /var/tmp). It uses the loopback ports 17411 to 17424.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

rounds=${1:-9}
if ! [[ $rounds =~ ^[1-9][0-9]*$ ]]; then
  echo "invalid number of rounds '$rounds': expected 1 or more" >&2
  exit 2
fi
quarry_install curl jq
if [ -z "${QUARRY:-}" ]; then
  quarry_build_setup
  quarry_build_release
  QUARRY=$CARGO_TARGET_DIR/release/quarry
fi
count=${QUARRY_BENCH_COUNT:-100000}
work=$(mktemp -d "${QUARRY_BENCH_DIR:-/var/tmp}/quarry-monitoring.XXXXXX")
run=$work/run
pids=()

stop_all() {
  [ ${#pids[@]} = 0 ] || kill "${pids[@]}" 2>/dev/null || true
  wait
  pids=()
}
trap 'stop_all; rm -rf "$work"' EXIT

fail() {
  echo "$1" >&2
  tail -n 20 "$run"/*.out >&2
  exit 1
}

scrape() {
  while sleep 1; do
    curl --silent --fail --noproxy '*' --max-time 5 'http://127.0.0.1:[17421-17424]/metrics' >"$run/scraped.new" &&
      mv "$run/scraped.new" "$run/scraped"
  done
}

# measure ROUND on|off: appends the figures of one run to $work/figures.
measure() {
  local round=$1 mode=$2 binary=$QUARRY number role server flags
  [ "$mode" = on ] || binary=${QUARRY_BASELINE:-$QUARRY}
  mkdir "$run"
  "$binary" cluster init "$run/cluster" --metaserver=127.0.0.1:1741{1,2,3} --dataserver 127.0.0.1:17414 >"$run/init.out"
  for number in 1 2 3 4; do
    role=metaserver server=metaserver-$number flags=()
    [ "$number" != 4 ] || role=dataserver server=dataserver-1
    if [ "$mode" = on ]; then
      flags=(--metrics-listen "127.0.0.1:1742$number")
      [ "$role" = dataserver ] || flags+=(--audit-log "$run/audit-$number.log")
    fi
    "$binary" "$role" run --config "$run/cluster/$server/$role.toml" "${flags[@]}" >"$run/$server.out" 2>&1 &
    pids+=($!)
  done
  local deadline=$((SECONDS + 120))
  until grep -q ready "$run/dataserver-1.out"; do
    [ $SECONDS -lt $deadline ] || fail "the cluster did not start"
    sleep 0.2
  done
  if [ "$mode" = on ]; then
    scrape &
    pids+=($!)
  fi
  "$binary" bench meta --cluster "$run/cluster/client.toml" --clients 8 --callers 16 --count "$count" --json \
    >"$run/figures.json" 2>"$run/bench.out" || fail "the benchmark failed"
  stop_all
  if [ "$mode" = on ]; then
    grep -q '^quarry_' "$run/scraped" || fail "no metrics were scraped"
    ! grep -qs '"op":"gap"' "$run"/audit-?.log* || fail "an audit log has a gap"
    for number in 1 2 3; do
      [ "$(cat "$run/audit-$number.log"* | wc -l)" -ge $((2 * count)) ] || fail "audit log $number is incomplete"
    done
  fi
  jq -c --argjson round "$round" --arg mode "$mode" \
    '.figures[] | {$round, $mode, name: (.name | split(",")[0]), rate: .operations_per_second, cpu: .cpu_us_per_operation}' \
    "$run/figures.json" >>"$work/figures"
  rm -rf "$run"
}

for ((round = 1; round <= rounds; round++)); do
  echo "round $round of $rounds" >&2
  order=(off on)
  ((round % 2)) || order=(on off)
  for mode in "${order[@]}"; do measure "$round" "$mode"; done
done

echo "Medians. A change compares the two runs of a round; its range spans all rounds."
jq -rs '
  def median: sort | (.[(length - 1) / 2 | floor] + .[length / 2 | floor]) / 2;
  def percent: (. - 1) * 1000 | round / 10;
  def change: "\(median | percent) % (\(min | percent) to \(max | percent))";
  "| Operation | Off, per second | On, per second | Change in throughput | Change in CPU per operation |",
  "| --- | --- | --- | --- | --- |",
  (group_by(.name)[] | .[0].name as $name | group_by(.round) | map(INDEX(.mode))
    | "| \($name) | \(map(.off.rate) | median | round) | \(map(.on.rate) | median | round) | "
      + "\(map(.on.rate / .off.rate) | change) | \(map(.on.cpu / .off.cpu) | change) |")
' "$work/figures"
