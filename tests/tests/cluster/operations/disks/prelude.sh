# shellcheck shell=bash
set -eEu
export QUARRY_CLUSTER=$PWD/c/client.toml QUARRY_LOG=info,openraft=error QUARRY_FLAP_WAIT_SECONDS=1
read -ra address <<<"$ADDRESSES"
pid=() freezable=()

end() {
  local status=$? dir
  trap - ERR
  set +e
  if ((status)); then
    timeout 20 quarry disk list
    timeout 20 quarry status --workers
    tail -n 30 ./*.log
  fi
  jobs -p | xargs -r kill -KILL
  sleep 0.2
  for dir in "${freezable[@]}"; do fsfreeze -u "$dir" 2>/dev/null; done
  wait 2>/dev/null
  exit "$status"
}
trap end EXIT
trap 'echo "failed: $BASH_COMMAND"' ERR

eventually() {
  local deadline=$((SECONDS + 90))
  until "$@" >/dev/null 2>&1; do
    ((SECONDS < deadline)) || { echo "timed out: $*"; exit 1; }
    sleep 0.3
  done
}
not() { ! "$@"; }

# Creates a cluster with that many dataservers, and starts its metaserver.
create() {
  local servers=("${address[@]:1:$1}")
  quarry cluster init c --metaserver "${address[0]}" "${servers[@]/#/--dataserver=}" "${@:2}" >/dev/null
  quarry metaserver run --config c/metaserver-1/metaserver.toml >meta.log 2>&1 &
  head -c 200K /dev/urandom >file
}
serve() {
  : >"data-$1.log"
  quarry dataserver run --config "c/dataserver-$1/dataserver.toml" --host "host$1" "${@:2}" >>"data-$1.log" 2>&1 &
  pid[$1]=$!
  logs "$1" 'is ready'
}
stop() { kill "${pid[$1]}"; wait "${pid[$1]}"; }
reload() { kill -HUP "${pid[$1]}"; }
logs() { eventually grep -q "$2" "data-$1.log"; }

tmpfs() { mkdir -p "$1"; mount -t tmpfs -o "size=${2:-1g}" none "$1"; }
ext4() {
  mkdir -p "$1"
  truncate -s 1G "$1.img"
  mkfs.ext4 -q -E lazy_journal_init=1 "$1.img"
  mount -o loop,noinit_itable "$1.img" "$1"
  freezable+=("$1")
}

disk_is() { quarry disk list | grep -E "^ *$1 " | grep -qw "$2"; }
status_says() { quarry status --workers 2>&1 | grep -q "$1"; }
chunks() { find "$1/chunks" -type f -not -name '*.copy' | wc -l; }
has_chunks() { (($(chunks "$1") >= $2)); }
put_files() { local n; for n in 1 2 3 4 5 6; do timeout 90 quarry put file "/$1$n"; done; }
check_files() { local n; for n in 1 2 3 4 5 6; do timeout 90 quarry cat "/$1$n" | cmp - file; done; }
