#!/usr/bin/env bash
# Measures a volume over NBD on a development cluster with three copies, and prints ratios from the same run: sequential
# transfers against the library, random 4 KiB IO against qemu-nbd on a local file, and sequential reads and disk space
# after many random writes against those before. Run it on an idle machine. It takes about twenty minutes, and up to
# 60 GiB, most of it for the dataservers' trash.
#
#   scripts/bench/volumes.sh QUARRY [DIR] [MIB] [WRITES] [SECONDS]
#
#   QUARRY   the binary, built for release
#   DIR      where the cluster goes (default: /var/tmp)
#   MIB      the size of the volume, in MiB (default: 1024)
#   WRITES   the number of random 4 KiB writes that fragment it (default: 1000000)
#   SECONDS  the length of each random IO measurement (default: 5)
set -euo pipefail
shopt -s inherit_errexit
quarry=$(realpath "${1:?usage: $0 QUARRY [DIR] [MIB] [WRITES] [SECONDS]}")
# shellcheck source=scripts/env.sh
. "$(dirname "$0")/../env.sh"
quarry_install fio jq qemu-utils
mib=${3:-1024}
writes=${4:-1000000}
seconds=${5:-5}
scratch=$(mktemp -d "$(realpath "${2:-/var/tmp}")/quarry-volumes.XXXXXX")
home=$scratch/cluster
# The user's own configuration is neither read nor written.
export XDG_CONFIG_HOME=$scratch/xdg QUARRY_CLUSTER=$home/client.toml LC_ALL=C
volume="nbd+unix:///vm/disk?socket=$scratch/quarry.sock"
plain="nbd+unix:///?socket=$scratch/qemu.sock"

servers=()
finish() {
  for pid in "${servers[@]}"; do
    kill "$pid" 2>/dev/null || true
    wait "$pid" 2>/dev/null || true
  done
  "$quarry" dev stop --dir "$home" >/dev/null || true
  rm -rf "$scratch"
}
trap finish EXIT

# Runs fio on an NBD URI, and prints a field of its result: measure FIELD URI OPTION...
measure() {
  fio --name=bench --ioengine=nbd --uri="$2" --size="${mib}M" --output-format=json --output="$scratch/fio.json" \
    "${@:3}" >/dev/null
  jq -e ".jobs[0] | .$1" "$scratch/fio.json"
}

# Prints the median of three runs of a command.
median() { for _ in 1 2 3; do "$@"; done | sort -g | sed -n 2p; }

# These print bytes per second. The time of a write includes its final flush.
library() { "$quarry" --json bench "$@" 2>/dev/null | jq -e '.figures[0].bytes_per_second'; }
read_all() { measure read.bw_bytes "$1" --rw=read --bs=1M --iodepth=8; }
write_all() { measure 'write.io_bytes * 1000 / .job_runtime' "$1" --rw=write --bs=1M --iodepth=8 --end_fsync=1; }

# Prints operations per second: random_io URI read|write DEPTH [OPTION...]
random_io() {
  measure "$2.total_ios * 1000 / .job_runtime" "$1" --rw="rand$2" --bs=4k --iodepth="$3" --norandommap \
    --time_based --runtime="$seconds" --end_fsync=1 "${@:4}"
}

# Prints the bytes of chunks on all disks. The trash counts as free space.
used() {
  { du -sB1 "$home"/dataserver-*/disk-*/{chunks,segments} 2>/dev/null || true; } |
    awk '{ sum += $1 } END { printf "%.0f", sum }'
}

heading() { printf '\n%-44s %10s %10s %7s\n' "$@" ratio; }

# Prints two figures and their ratio: row NAME FIGURE REFERENCE [UNIT]
row() {
  awk -v name="$1" -v a="$2" -v b="$3" -v unit="${4:-1}" \
    'BEGIN { printf "%-44s %10.0f %10.0f %7.2f\n", name, a / unit, b / unit, a / b }'
}

# Waits up to half an hour for a command to succeed.
await() {
  local deadline=$((SECONDS + 1800))
  until "$@"; do
    if [ "$SECONDS" -ge "$deadline" ]; then
      echo "timed out waiting for: $*" >&2
      return 1
    fi
    sleep 5
  done
}

# Merging is over when no large chunk has appeared for 30 s. Listing the extents would disturb it.
ended=0 merged_at=0
is_merged() {
  local newest
  newest=$({ find "$home"/dataserver-1/disk-1/chunks -type f -printf '%T@\n' 2>/dev/null || true; } | sort -g | tail -1)
  merged_at=${newest%.*}
  [ $((EPOCHSECONDS - merged_at)) -ge 30 ] && [ $((EPOCHSECONDS - ended)) -ge 30 ]
}

# Deletion is over when the used space has not fallen for 45 s.
least=$((1 << 62)) least_since=0
is_collected() {
  local now
  now=$(used)
  if [ "$now" -lt "$least" ]; then
    least=$now least_since=$SECONDS
  fi
  [ $((SECONDS - least_since)) -ge 45 ]
}

# Starts a server in the background, and waits for its socket: serve SOCKET COMMAND...
serve() {
  "${@:2}" >/dev/null &
  servers+=($!)
  for _ in $(seq 300); do
    [ -S "$1" ] && return
    sleep 0.1
  done
  echo "$2 did not start" >&2
  return 1
}

"$quarry" dev --dir "$home" --dataservers 3 --processes --detach >/dev/null
"$quarry" policy set / undelete=0 >/dev/null
"$quarry" volume create /vm/disk --size "${mib}M" >/dev/null
truncate -s "${mib}M" "$scratch/plain.raw"
serve "$scratch/quarry.sock" env QUARRY_LOG=warn "$quarry" gateway nbd --listen "unix:$scratch/quarry.sock"
serve "$scratch/qemu.sock" qemu-nbd --socket="$scratch/qemu.sock" --persistent --format=raw --cache=none "$scratch/plain.raw"

heading 'Sequential, 1 MiB at depth 8, MB/s' volume library
written=$(median write_all "$volume")
reference=$(median library write --size "${mib}M" --files 1)
row 'write' "$written" "$reference" 1e6
read_before=$(median read_all "$volume")
reference=$(median library scan /vm/disk)
row 'read' "$read_before" "$reference" 1e6

heading 'Random 4 KiB, operations/s' volume qemu-nbd
write_all "$plain" >/dev/null
compare() {
  local ours theirs
  ours=$(random_io "$volume" "${@:2}")
  theirs=$(random_io "$plain" "${@:2}")
  row "$1" "$ours" "$theirs"
}
compare 'read, depth 1' read 1
compare 'read, depth 32' read 32
compare 'write and flush, depth 1' write 1 --fsync=1
compare 'write, depth 1' write 1
compare 'write, depth 32' write 32

heading "After $writes random 4 KiB writes" after before
rate=$(measure 'write.total_ios * 1000 / .job_runtime' "$volume" --rw=randwrite --bs=4k --iodepth=32 \
  --norandommap --io_size=$((writes * 4096)) --end_fsync=1)
ended=$EPOCHSECONDS
copies=$((3 * mib << 20))
now=$(used)
row 'disk space at once, against 3 copies, MB' "$now" "$copies" 1e6
now=$(read_all "$volume")
row 'sequential read at once, MB/s' "$now" "$read_before" 1e6
await is_merged
now=$(median read_all "$volume")
row 'sequential read when merged, MB/s' "$now" "$read_before" 1e6
# Unreferenced chunks are deleted after a grace period of five minutes.
sleep 300
await is_collected
row 'disk space when merged, against 3 copies, MB' "$least" "$copies" 1e6
printf '\nThe writes ran at %.0f/s. Merging ended within %d s of the last one.\n' "$rate" $((merged_at > ended ? merged_at - ended : 0))
echo 'The volume has three synced copies; qemu-nbd has one, with O_DIRECT.'
