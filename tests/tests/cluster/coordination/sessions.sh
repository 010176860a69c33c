# shellcheck shell=bash disable=SC2016
# lists PATTERN [OPTION...]: a line of the list matches.
lists() { quarry sessions "${@:2}" >list && grep -Eq -- "$1" list; }
id_of() { lists "$1" && grep -E -- "$1" list | awk 'NR == 1 { print $1 }'; }

quarry shard add
quarry mkdir --shard 1 /far
quarry mkdir -m 711 /hidden
quarry touch /hidden/l
quarry volume create /disk --size 1M
quarry user add anna --out anna.toml

# A refusal and a wait name the holder's machine, and the id that evicts it.
unshare --uts sh -c 'echo web-3 >/proc/sys/kernel/hostname
  exec quarry --cluster anna.toml lock /hidden/l -c "touch started; exec sleep 600"' &
holder=$!
eventually test -e started
anna=$(id_of "web-3 +anna +[0-9.]+ +quarry lock +$holder ")
lists "$anna +exclusive lock +$holder +/hidden/l"
named="locked by process $holder on web-3 (user 'anna', client $anna)"
exits 1 "$named" quarry lock -n /hidden/l true
exits 1 "$named" quarry lock -s -w 0.1 /hidden/l true
quarry lock /hidden/l true 2>waiting &
waiter=$!

# A mount has one row for its sessions in all shards.
exec 7>>"$M/disk" 8>"$M/far/l" 9>"$M/far/two"$'\n'lines
flock 7
flock 8
mount=$(id_of 'quarry mount .* 2$')
is 1 grep -c 'quarry mount' list
eventually lists "$mount +open file +/far/two.nlines"
lists '"path": ?"/far/l"' --json
exits 1 "on $(uname -n) (user" quarry volume remove /disk

# A user sees only her own clients, and no name in a directory that she may not list.
lists "$anna +exclusive lock" --cluster anna.toml
exits 1 '' grep -E "$mount|hidden" list
exits 1 quarry-admin quarry --cluster anna.toml sessions evict "$mount"
exits 1 'no client' quarry sessions evict 123
exits 2 'expected an ID' quarry sessions evict web-3

eventually grep -qF "$named" waiting
quarry sessions evict "${anna^^}"
wait "$waiter"
exits 75 '' wait "$holder"

# An evicted mount neither takes its locks back nor commits under them, although the files are unchanged.
quarry sessions evict "$mount"
exits 1 'Input/output error' sh -c 'echo late | dd conv=fsync >&8'
quarry lock -n /disk true
quarry lock -n /far/l true
is '' quarry cat /far/l
exec 7>&- 8>&- 9>&-
eventually flock "$M/far/l" dd conv=fsync status=none if=anna.toml of="$M/far/l"
