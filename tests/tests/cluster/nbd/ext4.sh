# shellcheck shell=bash
# ext4 on a loop device on nbdfuse, while servers and the gateway are killed. The cluster is one of `quarry dev`.

dev() { quarry dev "$@" --dir "${QUARRY_CLUSTER%/*}"; }
leader() { quarry metaserver status | awk '$3 == "leader" { print $1 }'; }
all_vote() { [[ $(quarry metaserver status --json | grep -oE '"role": ?"(leads|follows)"' | wc -l) == 3 ]]; }
is_healthy() { quarry status >status.log && grep -q '^health: ok' status.log; }

attach() {
  rm -f fuse.pid
  nbdfuse --pidfile fuse.pid nbd/disk "$(uri main /vm/disk)" 2>>nbdfuse.log &
  nbdfuse=$!
  eventually test -s fuse.pid
}

detach() {
  eventually umount nbd
  wait "$nbdfuse"
}

# Creates, renames and overwrites files until a call fails. The ledger lists a file once it and its name are synced.
write_files() {
  local number
  for ((number = 0; ; number++)); do
    head -c $((RANDOM * 4 + 1)) /dev/urandom >next &&
      dd if=next of=fs/temporary conv=fsync status=none &&
      mv fs/temporary "fs/$1-$number" &&
      sync fs &&
      echo "$(sha256sum <next | cut -d' ' -f1)  fs/$1-$number" >>ledger &&
      cp next "fs/unsynced-$((number % 4))" || return 0
    sleep 0.02
  done
}

has_written() {
  kill -0 "$writer" || fail 'a write failed'
  (($(wc -l <ledger) >= $1))
}
write_more() { eventually has_written $(($(wc -l <ledger) + 20)); }

restart() {
  dev start "meta-$1"
  dev start "data-$2"
  eventually all_vote
  eventually is_healthy
}

mkdir nbd fs
: >ledger
quarry volume create /vm/disk --size 1G
start_gateway main --attach-timeout 2m
attach
mkfs.ext4 -q -b 4096 nbd/disk
eventually all_vote

for round in 1 2; do
  mount -o loop,discard,errors=remount-ro nbd/disk fs
  write_files $round 2>>writer.log &
  writer=$!
  write_more

  # The file system does not notice the loss of servers.
  first=$(leader)
  dev kill "data-$round"
  dev kill "meta-$first"
  write_more
  [[ $(leader) != "$first" ]] || fail "metaserver $first still leads"
  restart "$first" $round
  write_more

  # With the gateway, it loses whatever it has not flushed.
  second=$(leader)
  end_gateway main KILL || true
  kill -9 "$nbdfuse" 2>/dev/null || true
  dev kill "data-$((round + 2))"
  dev kill "meta-$second"
  wait "$writer"
  umount fs
  wait "$nbdfuse" || true
  umount -l nbd || true

  start_gateway main --attach-timeout 2m
  attach
  prints needs_recovery dumpe2fs -h nbd/disk
  # This replays the journal.
  mount -o loop nbd/disk fs
  sha256sum --quiet --check ledger
  umount fs
  e2fsck -fn nbd/disk
  restart "$second" $((round + 2))
done

detach
end_gateway main TERM
