#!/usr/bin/env bash
# Measures erasure coding at 6+3 on Quarry and on HDFS (RS-6-3-1024k), and prints a table.
#
#   scripts/bench/erasure.sh QUARRY [FILES]     QUARRY: an optimized binary. FILES: of 128 MiB each (16, at most 99).
#
# Both systems have one metadata server and ten data servers on this machine, store their data under $TMPDIR
# (/var/tmp), and sync it before a close returns. They run one after the other. "Encode" turns replicated files into
# coded ones, which on HDFS takes a copy. Reads go over loopback from the page cache, one file at a time; each figure is
# the median of three passes over up to eight files. This needs 20 GiB. Run it with nothing else on the machine.
set -euo pipefail
scripts=$(cd "$(dirname "$0")/.." && pwd)
files=${2:-16}
if [ $# -gt 2 ] || ! [ -f "${1-}" ] || ! [ -x "$1" ] || ! [[ $files =~ ^[1-9][0-9]?$ ]]; then
  sed -n '2,/^set /s/^# \?//p' "$0" >&2
  exit 2
fi
quarry=$(realpath "$1")
if [ -z "${QUARRY_BENCH_ISOLATED-}" ]; then
  # shellcheck source=scripts/env.sh
  . "$scripts/env.sh"
  quarry_install jq
  "$scripts/hadoop.sh" install
  QUARRY_BENCH_ISOLATED=1 exec "$scripts/gate/isolate.sh" "$0" "$@"
fi

file_mib=128 read_files=$((files < 8 ? files : 8)) load_rounds=6 timeout_seconds=180
scratch=$(mktemp -d "${TMPDIR:-/var/tmp}/quarry-erasure.XXXXXX")
home=$scratch/quarry
unset HADOOP_CONF_DIR HADOOP_TOKEN_FILE_LOCATION
export HADOOP_OPTS=${HADOOP_OPTS--Xmx4g} XDG_CONFIG_HOME=$scratch/xdg QUARRY_CLUSTER=$home/client.toml LC_ALL=C
notes=()

stop_quarry() { "$quarry" dev stop --dir "$home" >/dev/null; }
trap 'stop_quarry 2>/dev/null || true; rm -rf "$scratch"' EXIT
cd "$scratch"

calc() { awk "BEGIN { print $1 }"; }
field() { "$quarry" --json "${@:2}" | jq -r "$1"; }
run() { "$quarry" "$@" >command.log 2>&1 || fail "quarry $* failed: $(cat command.log)"; }
step() { echo "[$SECONDS s] $1" >&2; }
fail() {
  echo "bench-erasure: $1" >&2
  exit 1
}

# wait_for JQ_CONDITION COMMAND...
wait_for() {
  local deadline=$((SECONDS + timeout_seconds))
  until [ "$(field "$@")" = true ]; do
    [ $SECONDS -lt $deadline ] || fail "timed out waiting for '$1' in: $(field tojson "${@:2}")"
    sleep 0.25
  done
}
wait_until_clean() { wait_for 'all(.clean == .pg_count)' pool list; }

store() {
  run mkdir "$1"
  for i in $(seq "$files"); do run put file "$1/$i"; done
}

# Prints the MiB/s of 'quarry bench scan ARGUMENT...'.
scan() {
  field '.figures[0].bytes_per_second / 1048576' bench scan "$@" 2>scan.log || fail "a read failed: $(cat scan.log)"
}

# Prints the median MiB/s of three passes over the files to read.
read_rate() {
  local paths
  mapfile -t paths < <(seq -f '/cold/%g' "$read_files")
  for _ in 1 2 3; do scan "$@" "${paths[@]}" || exit 1; done | sort -g | sed -n 2p
}

# Prints the MiB/s of a client that writes a file and reads it twice, again and again.
load_rate() {
  local begun=$EPOCHREALTIME
  for _ in $(seq "$1"); do
    run put file /load
    run bench scan --network /load /load
  done
  calc "3 * $1 * $file_mib / ($EPOCHREALTIME - $begun)"
}

# Prints the 512-byte blocks that each fragment below a directory takes on disk.
fragments() { find "$1" -ignore_readdir_race -path '*/chunks/*' -name '*-f[0-9][0-9]' -printf '%b\n'; }
fragment_mib() { fragments "$1" | awk '{ sum += $1 } END { print sum / 2048 }'; }

step "Quarry: storing $files files"
head -c "${file_mib}M" /dev/urandom >file
run dev --dir "$home" --dataservers 10 --processes --no-dashboard --detach
store /cold
read_rate --network >/dev/null
replicated=$(read_rate --network)
same_host=$(read_rate)

step "Quarry: converting"
run pool create cold --erasure 6+3
wait_until_clean
default_pace=$(field .pace_percent convert status)
run convert pace 100
begun=$EPOCHREALTIME
run policy set /cold redundancy=6+3 after=0
wait_for ".converted_bytes >= $((files * file_mib * 1048576))" convert status
encode=$(calc "$files * $file_mib / ($EPOCHREALTIME - $begun)")
space=$(calc "$(fragment_mib "$home") / ($files * $file_mib)")

step "Quarry: reading"
read_rate --network >/dev/null
healthy=$(read_rate --network)
# The setting reaches the dataservers with their heartbeats.
run cluster read-encryption off
sleep 3
unencrypted=$(read_rate --network)
run cluster read-encryption on
sleep 3
lost_mib=$(fragment_mib "$home/dataserver-1")
disk=$(field '.[] | select(.server == 1) | .disk' disk list)
run dev kill data-1 --dir "$home"
degraded=$(read_rate --network)
if [ "$(field 'any(.state | test("out"))' disk list)" = true ]; then
  notes+=("The rebuild began during the degraded reads, so neither figure of Quarry is valid.")
fi

step "Quarry: rebuilding"
wait_for '.[] | select(.server == 1) | .up | not' disk list
# The lost disk's files stay where they are.
expected=$(($(fragments "$home" | wc -l) + $(fragments "$home/dataserver-1" | wc -l)))
begun=$EPOCHREALTIME deadline=$((SECONDS + timeout_seconds))
# In the background, because the command may wait for the disks to report.
run disk remove "$disk" --force &
until [ "$(fragments "$home" | wc -l)" -ge "$expected" ]; do
  [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting for the rebuild"
  sleep 0.25
done
wait_until_clean
rebuild=$(calc "$lost_mib / ($EPOCHREALTIME - $begun)")
wait $!
for i in $(seq "$files"); do "$quarry" cat "/cold/$i" | cmp - file; done

step "Quarry: converting beside a client"
run convert pace 0
store /paced
run policy set /paced redundancy=6+3 after=0
before=$(load_rate $((load_rounds / 2)))
converted=$(field .converted_bytes convert status)
run convert pace "$default_pace"
during=$(load_rate $load_rounds)
run convert pace 0
paced_mib=$((($(field .converted_bytes convert status) - converted) / 1048576))
if [ "$paced_mib" -eq 0 ] || [ "$paced_mib" -ge $((files * file_mib)) ]; then
  notes+=("Conversion did not run throughout the client's work, so its cost is not valid.")
fi
# The chunks that are under way are still converted.
sleep 3
alone=$(calc "($before + $(load_rate $((load_rounds / 2)))) / 2")
stop_quarry
rm -rf "$home"

step "HDFS"
"$scripts/hadoop.sh" run "$scripts/bench/harness/HdfsErasure.java" "$scratch/hdfs" file "$files" "$read_files" \
  >hdfs.out 2>hdfs.log || fail "HDFS failed: $(tail -n 40 hdfs.log)"
hdfs() { sed -n "s/^$1=//p" hdfs.out; }
step "done"

# row NAME FORMAT HDFS QUARRY [AIM]
row() { awk -v name="$1" -v aim="${5-}" "BEGIN { printf \"| %s | $2 | $2 | %s |\n\", name, $3, $4, aim }"; }
echo "$(nproc) cores of$(grep -m1 'model name' /proc/cpuinfo | cut -d: -f2), $files files of $file_mib MiB"
echo
echo "| Measurement | HDFS | Quarry | Aim |"
echo "| --- | ---: | ---: | --- |"
row "Space on disk / file size" %.3f "$(hdfs space)" "$space" "at most 1.55"
row "Encode, MiB/s" %.0f "$(hdfs encode)" "$encode"
row "Read replicas, MiB/s" %.0f "$(hdfs replicated)" "$replicated"
row "Read fragments, MiB/s" %.0f "$(hdfs healthy)" "$healthy"
row "Read fragments, encryption off, MiB/s" %.0f "$(hdfs healthy)" "$unencrypted" "at least HDFS"
row "Read fragments with one disk missing, MiB/s" %.0f "$(hdfs degraded)" "$degraded"
row "Fragments / replicas" %.2f "$(hdfs healthy) / $(hdfs replicated)" "$healthy / $replicated" "at least 0.9"
row "One disk missing / replicas" %.2f "$(hdfs degraded) / $(hdfs replicated)" "$degraded / $replicated" "at least 0.5"
row "Rebuild, MiB of fragments/s" %.0f "$(hdfs rebuild)" "$rebuild"
echo
printf 'A client moved %.0f MiB/s alone, and %.0f MiB/s while %d MiB were converted at the default pace: ' \
  "$alone" "$during" "$paced_mib"
printf 'ratio %.2f (aim: over 0.8).\n' "$(calc "$during / $alone")"
printf 'Same-host reads of replicas, which fragments do not have, reached %.0f MiB/s.\n' "$same_host"
echo "HDFS used its $(hdfs coder) coder, and ran its servers and its client in one JVM."
for note in "${notes[@]}"; do echo "$note"; done
