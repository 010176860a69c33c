# shellcheck shell=bash
version() { quarry --json stat "$1" | field version; }
echo one >small
head -c 300000 /dev/urandom >large
: >empty
truncate -s 100G sparse
setfattr -n user.tag -v blue large
chmod 444 large
touch -d @1000000000 large

# Later lines see earlier ones, and files keep their attributes.
txn 'mkdir -p /a/b' 'put small large empty sparse /a/b' 'ln /a/b/small /a/hard' 'ln -s b /a/soft' \
  'put small /a/soft/through' 'mv /a /d' 'rm /d/b/empty' 'absent /a /d'
is $'large\nsmall\nsparse\nthrough' ls "$M/d/b"
cmp large "$M/d/b/large"
is '444 1000000000' stat -c '%a %Y' "$M/d/b/large"
is blue getfattr --absolute-names --only-values -n user.tag "$M/d/b/large"
is $'2 4\n1 107374182400' stat -c '%h %s' "$M/d/hard" "$M/d/b/sparse"

# A failure names its line and changes nothing.
exits 1 'line 4: ' txn 'put large /d/new' 'rm -r /d/b' '# comment' 'mv /d/missing /d/other'
exits 1 'line 2: missing: ' txn 'rm /d/hard' 'put missing /d/new'
exits 1 'is a directory' txn 'rm /d/hard' 'rm /d/b'
exits 1 'not a directory' txn 'put small /d/none/'
exits 1 'same file' txn 'mv /d/hard /d/b/small'
exits 1 'read-only' txn 'mkdir /d/.snapshot/x'
exits 2 'line 2: unknown command' txn 'rm /d/hard' 'cp /d/hard /d/new'
exits 2 'only once' txn 'put - /d/new'
exits 0 '' quarry txn --dry-run - <<<'rm -r /d'
is $'b\nhard\nsoft' ls "$M/d"

# Preconditions.
exits 4 'line 2: precondition failed' txn 'rm /d/hard' 'absent /d/hard'
exits 4 'does not exist' quarry --json txn - <<<'exists /d/missing'
is 'false true 1' echo "$(field committed <out)" "$(field precondition_failed <out)" "$(field line <out)"
old=$(version /d/hard)
chmod 600 "$M/d/hard"
txn "unchanged /d/hard $old"
printf two | dd of="$M/d/hard" conv=notrunc status=none
exits 4 'has changed' txn "unchanged /d/hard $old" 'rm /d/hard'
txn 'put small /twin-1' 'put small /twin-2'
old=$(version /twin-1)
quarry mv /twin-2 /twin-1
exits 4 'has changed' txn "unchanged /twin-1 $old"

# Of several racing transactions with one version, one wins.
old=$(version /twin-1)
racers=()
for racer in 1 2 3 4 5 6; do
  txn "unchanged /twin-1 $old" "put large /winner-$racer" 'put small /twin-1' 2>/dev/null &
  racers+=($!)
done
for racer in "${racers[@]}"; do wait "$racer" || (($? == 4)); done
winners=("$M"/winner-*)
is 1 echo "${#winners[@]}"

# Scripts as people save them, streams, and switching a link.
printf '\xef\xbb\xbfmkdir "/a b" # comment\r\n\r\nput - /a\\ b/it\\\x27s\r\nln -sfn "/a b" /d/soft\r\n' >script
echo piped | quarry txn script
is piped cat "$M/a b/it's"
is '/a b' readlink "$M/d/soft"

# A client that is killed during the upload leaves nothing.
mkfifo pipe
printf '%s\n' 'put large /killed-1' 'rm -r /d' 'put pipe /killed-2' >script
quarry txn script &
exec 3>pipe
head -c 3000000 /dev/urandom >&3
kill -9 $!
wait $! || true
exec 3>&-
txn 'absent /killed-1 /killed-2' 'exists /d/b/large'

# The limit.
{ echo 'mkdir /many'; seq -f 'put small /many/%g' 999; } >script
exits 1 'the limit is 1000' quarry txn <(cat script; echo 'put large /many/last')
quarry txn script
is 999 sh -c 'quarry ls /many | wc -l'

# A user can put into a new directory, and remove only what is theirs.
quarry user add anna --out anna.toml >/dev/null
QUARRY_CLUSTER=anna.toml txn 'mkdir -p /home/anna/x/y' 'put large /home/anna/x/y/' 'rm -r /home/anna/x'
QUARRY_CLUSTER=anna.toml exits 1 'line 2: ' txn 'put large /home/anna/f' 'rm -r /d'
txn 'absent /home/anna/f /home/anna/x'
