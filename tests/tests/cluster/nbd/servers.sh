# shellcheck shell=bash
# Helpers for scripts that run their own metaserver and dataserver. The dataserver's disk is the directory `disk`.

declare -A servers

# run_server ROLE: replaces the shell with that server.
run_server() {
  QUARRY_DISKS=$PWD/disk QUARRY_SESSION_LEASE_SECONDS=6 \
    exec quarry "$1" run --config "${QUARRY_CLUSTER%/*}/$1-1/$1.toml"
}

# start_server ROLE
start_server() {
  : >"$1.out"
  run_server "$1" >"$1.out" 2>>"$1.log" &
  servers[$1]=$!
  eventually grep -q ready "$1.out"
}

# kill_server ROLE
kill_server() {
  kill -9 "${servers[$1]}"
  wait "${servers[$1]}" || true
}

# reads PATTERN OFFSET LENGTH: the client of `hold` finds that pattern.
reads() {
  prints 'bytes at offset' held "read -P $*"
  ! grep failed out || fail "read -P $*"
}

mkdir disk
