# shellcheck shell=bash disable=SC2016
is_gone() { [[ ! -e /proc/$1 || $(cut -d' ' -f3 "/proc/$1/stat" 2>/dev/null) == Z ]]; }

# hold OPTION...: takes /l in the background, for a shell with a child in a session of its own.
hold() {
  rm -f started
  quarry lock "$@" /l -- sh -c 'setsid sleep 600 & echo $PPID $$ $! >new; mv new started; wait' &
  holder=$!
  eventually test -e started
  read -r supervisor shell child <started
}

# ended CODE: the holder ends with this code, and takes the command's processes with it.
ended() {
  exits "$1" '' wait "$holder"
  eventually is_gone "$shell"
  eventually is_gone "$child"
}

# Standard streams and exit codes are the command's.
is piped quarry lock /l -- cat <<<piped
exits 7 oops quarry lock /l sh -c 'echo oops >&2; exit 7'
exits 137 '' quarry lock /l -c 'kill -9 $$'
exits 127 'cannot run' quarry lock /l -- ./missing
exits 1 '/missing/l' quarry lock -E 9 /missing/l -- true
exits 2 COMMAND quarry lock /l

# Conflicts, also with flock(2) on a mount.
hold
exits 1 locked quarry lock -n /l -- touch ran
exits 9 locked quarry lock -s -w 0.2 -E 9 /l -- touch ran
exits 1 '' flock -n "$M/l" touch ran
quarry lock /l -- touch ran &
eventually grep -qx quarry /proc/$!/comm
kill $!
exits 143 '' wait $!
kill "$holder"
ended 143
exits 1 locked flock "$M/l" quarry lock -n /l -- touch ran
[[ ! -e ran ]] || fail 'a command ran without its lock'
hold -s
quarry lock -s -n /l -- flock -s -n "$M/l" true
exits 1 locked quarry lock -n /l -- true

# Whichever process is killed, the command ends before the next holder starts.
kill -9 "$holder"
quarry lock -w 45 /l -- sh -c "! kill -0 $shell && ! kill -0 $child" 2>/dev/null
ended 137
hold
kill -9 "$supervisor"
ended 75

# A command that handles a signal keeps the lock until it ends.
rm started
quarry lock /l -- sh -c 'trap "quarry lock -n -E 42 /l true; exit \$?" TERM; touch started; while :; do sleep 0.1; done' &
eventually test -e started
kill $!
exits 42 '' wait $!

# Holders take turns, and their fencing numbers increase although each removes the file.
holders=()
for _ in 1 2 3 4 5 6; do
  quarry lock /l -c 'mkdir inside && echo $QUARRY_FENCE >>fences && sleep 0.1 && rmdir inside && quarry rm $QUARRY_LOCK' &
  holders+=($!)
done
for holder in "${holders[@]}"; do wait "$holder"; done
is 6 grep -c . fences
sort -c -n -u fences
