# shellcheck shell=bash
# Helpers for the scripts in this folder.
set -euo pipefail
umask 022

declare -A gateways

clean_up() {
  local code=$?
  jobs -p | xargs -r kill -9 2>/dev/null || true
  findmnt -rn -o TARGET | grep "^$PWD/" | sort -r | xargs -r umount -l || true
  ((code == 0)) || tail -n 30 ./*.log
}
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
trap clean_up EXIT

fail() { echo "failed: $*" >&2; exit 1; }

# prints TEXT COMMAND...: the command succeeds, and its output contains TEXT.
prints() {
  "${@:2}" >out || fail "${*:2}: exit code $?"
  [[ $(<out) == *"$1"* ]] || fail "${*:2}: expected '$1': $(<out)"
}

# refused TEXT COMMAND...: the command fails, and its output contains TEXT.
refused() {
  ! "${@:2}" >out 2>&1 || fail "${*:2}: succeeded"
  [[ $(<out) == *"$1"* ]] || fail "${*:2}: expected '$1': $(<out)"
}

# eventually COMMAND...: waits until the command succeeds.
eventually() {
  local until=$((SECONDS + 120))
  until "$@"; do
    ((SECONDS < until)) || fail "never succeeded: $*"
    sleep 0.02
  done
}

is_ready() {
  kill -0 "${gateways[$1]}" || fail "gateway $1 has exited"
  grep -q '^ready: ' "$1.out"
}

# start_gateway NAME FLAG...: starts a gateway. Unless a flag says otherwise, it listens on NAME.sock.
start_gateway() {
  local listen=(--listen "unix:$1.sock")
  [[ $* != *--listen* ]] || listen=()
  : >"$1.out"
  quarry gateway nbd "${listen[@]}" "${@:2}" >"$1.out" 2>>"$1.log" &
  gateways[$1]=$!
  eventually is_ready "$1"
}

# signal_gateway NAME SIGNAL
signal_gateway() { kill "-$2" "${gateways[$1]}"; }

# end_gateway NAME SIGNAL: signals a gateway, and returns its exit code.
end_gateway() {
  signal_gateway "$@"
  wait "${gateways[$1]}"
}

# uri GATEWAY PATH
uri() { echo "nbd+unix://$2?socket=$PWD/$1.sock"; }

# io URI COMMAND...: runs commands of qemu-io, which fails if a read finds another pattern than that of -P.
io() {
  local command arguments=()
  for command in "${@:2}"; do arguments+=(-c "$command"); done
  qemu-io -f raw -t writeback -d unmap "${arguments[@]}" "$1" >io.log || { cat io.log; return 1; }
}

# hold URI, or hold --image-opts OPTIONS: attaches a volume until `release`. The client flushes only when it is told to.
hold() {
  rm -f held.in
  mkfifo held.in
  : >held.log
  (($# > 1)) || set -- -f raw "$1"
  qemu-io -t writeback -d unmap "$@" <held.in >held.log 2>&1 &
  holder=$!
  exec 3>held.in
  eventually has_prompts 1
}

has_prompts() { (($(grep -o 'qemu-io>' held.log | wc -l) >= $1)); }

# held COMMAND: has that client run a command, and prints its output.
held() {
  local before
  before=$(<held.log)
  echo "$1" >&3
  eventually has_prompts $(($(grep -o 'qemu-io>' <<<"$before" | wc -l) + 1))
  tail -c "+$((${#before} + 1))" held.log
}

# Kills that client, so that it sends no flush.
release() {
  kill -9 "$holder"
  wait "$holder" || true
  exec 3>&-
}

