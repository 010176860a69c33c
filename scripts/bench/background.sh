#!/usr/bin/env bash
# Measures the rate that a busy client keeps beside moves and beside conversion, at the default paces.
#
#   scripts/bench/background.sh QUARRY [SECONDS [FILES]]
#
# QUARRY: an optimized binary. SECONDS: of each of the five measurements (15). FILES: of 32 MiB each (64).
# Six dataservers run on this machine, and store up to 15 GiB under $TMPDIR (/var/tmp). Run it on an idle machine.
set -euo pipefail
scripts=$(cd "$(dirname "$0")/.." && pwd)
seconds=${2:-15} files=${3:-64}
if [ $# -gt 3 ] || ! [ -f "${1-}" ] || ! [ -x "$1" ] || ! [[ $seconds,$files =~ ^[1-9][0-9]*,[1-9][0-9]*$ ]]; then
  sed -n '2,/^set /s/^# \?//p' "$0" >&2
  exit 2
fi
quarry=$(realpath "$1")
if [ -z "${QUARRY_BENCH_ISOLATED-}" ]; then
  # shellcheck source=scripts/env.sh
  . "$scripts/env.sh"
  quarry_install jq
  QUARRY_BENCH_ISOLATED=1 exec "$scripts/gate/isolate.sh" "$0" "$@"
fi

scratch=$(mktemp -d "${TMPDIR:-/var/tmp}/quarry-background.XXXXXX")
home=$scratch/quarry
export XDG_CONFIG_HOME=$scratch/xdg QUARRY_CLUSTER=$home/client.toml LC_ALL=C
trap '"$quarry" dev stop --dir "$home" >/dev/null 2>&1 || true; rm -rf "$scratch"' EXIT
cd "$scratch"

calc() { awk "BEGIN { print $1 }"; }
field() { "$quarry" --json "${@:2}" | jq -r "$1"; }
run() {
  "$quarry" "$@" >command.log 2>&1 && return
  echo "bench-background: quarry $* failed: $(cat command.log)" >&2
  exit 1
}

# Prints the MiB/s of a client that writes 8 MiB and reads 512 MiB, again and again for $1 seconds.
client_rate() {
  local begun=$EPOCHREALTIME end=$((SECONDS + $1)) rounds=0
  while [ $SECONDS -lt $end ]; do
    run put small /written
    run bench scan --network /hot/{1..8} /hot/{1..8}
    rounds=$((rounds + 1))
  done
  calc "520 * $rounds / ($EPOCHREALTIME - $begun)"
}

# Prints the replicas of the stored files that are not on the dataserver to be drained.
replicas() { find "$home"/dataserver-[2-6] -ignore_readdir_race -path '*/chunks/*' -size +30M | sort; }

# report WORK RATE RATE_ALONE MIB_DONE
report() {
  printf 'Beside %s of %.1f MiB/s, a client kept %.0f of %.0f MiB/s: ratio %.2f (aim: 0.8).\n' \
    "$1" "$(calc "$4 / $seconds")" "$2" "$3" "$(calc "$2 / $3")"
}

head -c 32M /dev/urandom >file
head -c 8M file >small
run dev --dir "$home" --dataservers 6 --processes --no-dashboard --detach
run pool create cold --erasure 3+2
default_pace=$(field .pace_percent convert status)
run convert pace 0
run mkdir /hot /cold
for i in {1..8}; do run put file "/hot/$i"; done
for i in $(seq "$files"); do run put file "/cold/$i"; done
run policy set /cold redundancy=3+2 after=0
run balance status --wait
client_rate 3 >/dev/null

before=$(client_rate "$seconds")
run convert pace "$default_pace"
during=$(client_rate "$seconds")
[ "$(field .state convert status)" = converting ] || echo "Conversion ended early: use more files."
run convert pace 0
converted=$(field '.converted_bytes / 1048576' convert status)
client_rate 3 >/dev/null
between=$(client_rate "$seconds")
report conversion "$during" "$(calc "($before + $between) / 2")" "$converted"

replicas >replicas.before
run dataserver drain 1
during=$(client_rate "$seconds")
moved=$((32 * $(replicas | comm -13 replicas.before - | wc -l)))
[ "$(field .settled balance status)" = false ] || echo "The moves ended early: use more files."
run balance status --wait
client_rate 3 >/dev/null
after=$(client_rate "$seconds")
report moves "$during" "$(calc "($between + $after) / 2")" "$moved"
