# shellcheck shell=bash
quarry mkdir /c
exits 1 "/c/n" quarry counter get /c/n
is 5 quarry counter add /c/n 5
is 5 cat "$M/c/n"
is -1000 quarry counter add /c/n -1005
is 7 quarry counter add /c/n +1007
is 7 cat "$M/c/n"
is 7 field value < <(quarry --json counter get /c/n)
exits 2 'whole number' quarry counter add /c/n 1.5
exits 1 overflow quarry counter add /c/n 9223372036854775807

# A transaction adds only if it commits.
exits 4 '' txn 'counter add /c/n 1' 'absent /c/n'
is $'8\n-2' txn 'counter add /c/n 1' 'counter add /c/other -2'

# Copies, snapshots and backups have the value.
quarry snapshot create /c before >/dev/null
quarry backup init "$PWD/repository" >/dev/null
quarry backup create /c "$PWD/repository" >/dev/null
quarry cp /c/n /c/copy
is 9 quarry counter add /c/n
is 8 quarry counter get --at before /c/n
is 8 quarry counter get /c/.snapshot/before/n
exits 1 read-only quarry counter add /c/.snapshot/before/n 1
is 18 quarry counter add /c/copy 10
quarry backup restore "$PWD/repository" quarry:///restored >/dev/null
is 108 quarry counter add /restored/n 100

# Any file with one number is a counter, also one whose bytes are on the dataservers. Other files are left alone.
printf '\xef\xbb\xbf41\r\n' >"$M/c/typed"
is 42 quarry counter add /c/typed 1
printf '12%1000s' '' | quarry put - /c/cut
exits 1 'not a counter' quarry counter add /c/cut 1
quarry truncate -s 3 /c/cut
is 12 quarry counter get /c/cut
is 13 quarry counter add /c/cut 1
echo text >"$M/c/text"
exits 1 'not a counter' quarry counter add /c/text 1
exits 1 'not a counter' quarry counter get /c/text
is text cat "$M/c/text"
exits 1 directory quarry counter add /c 1

# Permissions.
quarry user add anna --out anna.toml >/dev/null
is 9 quarry --cluster anna.toml counter get /c/n
exits 1 'may not write' quarry --cluster anna.toml counter add /c/n 1
quarry chmod 666 /c/n
is 10 quarry --cluster anna.toml counter add /c/n 1
quarry chmod 622 /c/n
exits 1 'may not read' quarry --cluster anna.toml counter add /c/n 0
