#!/usr/bin/env bash
# Measures scrubbing and rebalancing on a development cluster, and prints ratios from the same run: the idle scrub rate
# against the disk's, client throughput during a scrub and during rebalancing against that without, and a dataserver's
# memory at two numbers of chunks. Run it on an idle machine. It takes about two minutes and 25 GiB.
#
#   scripts/bench/scrub.sh QUARRY [DIR] [MIB] [CHUNKS]
#
#   QUARRY  the binary, built for release
#   DIR     where the cluster goes (default: /var/tmp)
#   MIB     the size of each of the twelve stored files, in MiB (default: 256)
#   CHUNKS  the smaller number of small chunks; the larger one is four times as many (default: 25000)
set -euo pipefail
quarry=$(realpath "${1:?usage: $0 QUARRY [DIR] [MIB] [CHUNKS]}")
# shellcheck source=scripts/env.sh
. "$(dirname "$0")/../env.sh"
quarry_install jq
files=12
mib=${3:-256}
chunks=${4:-25000}
scratch=$(mktemp -d "$(realpath "${2:-/var/tmp}")/quarry-scrub.XXXXXX")
home=$scratch/cluster
# The user's own configuration is neither read nor written.
export XDG_CONFIG_HOME=$scratch/xdg QUARRY_CLUSTER=$home/client.toml LC_ALL=C

joined='' reader=''
finish() {
  for pid in $reader $joined; do
    kill "$pid" 2>/dev/null || true
    wait "$pid" 2>/dev/null || true
  done
  "$quarry" dev stop --dir "$home" >/dev/null || true
  rm -rf "$scratch"
}
trap finish EXIT

calc() { awk "BEGIN { printf \"%.2f\", $1 }"; }
field() { "$quarry" "${@:2}" --json | jq -r "$1"; }

# Prints how many seconds a command takes.
seconds() {
  local begun=$EPOCHREALTIME
  "$@" >/dev/null
  awk "BEGIN { print $EPOCHREALTIME - $begun }"
}

# Starts an empty cluster with this many dataservers.
start() {
  "$quarry" dev stop --dir "$home" >/dev/null 2>&1 || true
  rm -rf "$home"
  "$quarry" dev --dir "$home" --dataservers "$1" --processes --detach >/dev/null 2>&1
}

write_some() { for i in 1 2; do "$quarry" put "$scratch/file" "/load-$i"; done; }
read_some() { for i in {1..16}; do "$quarry" cat "/file-$((i % 2 + 1))"; done; }

# Sets 'wrote' and 'got' to a client's MiB/s.
measure() {
  wrote=$(calc "2 * $mib / $(seconds write_some)")
  got=$(calc "16 * $mib / $(seconds read_some)")
}

# Keeps the dataservers busy between measurements, so that background work does not finish at full speed.
hold() {
  while :; do "$quarry" cat /file-1 /file-2 >/dev/null; done &
  reader=$!
}
release() {
  kill "$reader"
  wait "$reader" 2>/dev/null || true
  reader=''
}

# Prints the last measurement against the mean of the two without background work.
compare() {
  printf '%-20s write %.0f MiB/s, ratio %s; read %.0f MiB/s, ratio %s (aim: over 0.8); %s\n' "$1" \
    "$2" "$(calc "$2 / $base_wrote")" "$3" "$(calc "$3 / $base_got")" "$4"
}

start 3
head -c "${mib}M" /dev/urandom >"$scratch/file"
for i in $(seq "$files"); do "$quarry" put "$scratch/file" "/file-$i"; done
sync

# The raw rate is that of dd on the same files, with direct reads of the same size, before and after the scrub.
raw_read() {
  find "$home/dataserver-1/disk-1/chunks" -type f -exec dd if={} of=/dev/null bs=4M iflag=direct status=none \;
}
disk=$(field '.disks[] | select(.server == 1) | .disk' scrub status)
sleep 1
before=$(seconds raw_read)
scrubbed=$(field '.bytes / .seconds / 1048576' scrub start --wait --disk "$disk")
after=$(seconds raw_read)
raw=$(calc "$files * $mib * 2 / ($before + $after)")
printf '%-20s %.0f MiB/s, raw %.0f MiB/s, ratio %s (aim: 0.7)\n' "idle scrub" "$scrubbed" "$raw" "$(calc "$scrubbed / $raw")"

read_some >/dev/null
measure
base_wrote=$wrote base_got=$got

hold
sleep 0.5
"$quarry" scrub start >/dev/null
release
measure
scrub_wrote=$wrote scrub_got=$got
scrub_note=$(field '"each disk scrubbed \(.disks[0].run.bytes_per_second / 1048576 | round) MiB/s" +
  if .running then "" else ", BUT FINISHED EARLY: use larger files" end' scrub status)
"$quarry" scrub stop >/dev/null
# The step under way ends at full speed.
sleep 2

measure
printf '%-20s write %.0f and %.0f MiB/s; read %.0f and %.0f MiB/s\n' "client alone" "$base_wrote" "$wrote" "$base_got" "$got"
base_wrote=$(calc "($base_wrote + $wrote) / 2") base_got=$(calc "($base_got + $got) / 2")
compare "during a scrub" "$scrub_wrote" "$scrub_got" "$scrub_note"

token=$("$quarry" cluster join-token --role dataserver 2>/dev/null)
hold
"$quarry" dataserver run --join "$token" --disk "$scratch/added" --listen 127.0.0.1:0 --host added >"$scratch/added.log" 2>&1 &
joined=$!
until [ "$(field .copied_bytes status)" -gt 0 ]; do
  kill -0 "$joined" || { cat "$scratch/added.log" >&2; exit 1; }
  sleep 0.2
done
copied=$(field .copied_bytes status) begun=$EPOCHREALTIME
release
measure
moved=$(calc "($(field .copied_bytes status) - $copied) / 1048576 / ($EPOCHREALTIME - $begun)")
early=$(field 'if .settled then ", BUT FINISHED EARLY: use larger files" else "" end' balance status)
compare "during rebalancing" "$wrote" "$got" "moved $moved MiB/s$early"
kill "$joined"
wait "$joined" || true
joined=''

# Memory, as the peak of a dataserver that has only started and scrubbed.
start 1
mkdir "$scratch/small"
head -c "$((chunks * 1024))" /dev/urandom | split -b 1024 -a 6 - "$scratch/small/"
for batch in 1 2 3 4; do
  "$quarry" put -r "$scratch/small" "/small-$batch"
  [ "$batch" = 1 ] || [ "$batch" = 4 ] || continue
  "$quarry" dev stop --dir "$home" >/dev/null
  "$quarry" dev --dir "$home" --processes --detach >/dev/null 2>&1
  result=$(field '"\(.chunks) chunks of 1 KiB, scrubbed at \(.chunks / .seconds | round) a second"' scrub start --wait)
  pid=$(field '.servers[] | select(.name == "data-1") | .pid' dev status --dir "$home")
  printf '%-20s %d MiB at the peak with %s\n' "dataserver memory" "$(awk '/VmHWM/ { print int($2 / 1024) }' "/proc/$pid/status")" "$result"
done
