# shellcheck shell=bash
# Targets without hard links, case or modes, and targets that fill up.
mkdir usb small
truncate -s 32M image; mkfs.exfat image >/dev/null
device=$(losetup -f --show image)
trap 'umount usb small; losetup -d "$device"' EXIT
mount.exfat-fuse "$device" usb >/dev/null 2>&1
mount -t tmpfs -o size=1M none small

mkdir -p src/Dir src/dir plain
echo upper >src/README; echo lower >src/readme; echo A >src/Dir/a; echo b >src/dir/b
echo data >plain/file; ln plain/file plain/second; setfattr -n user.a -v 1 plain/file
quarry put -r src plain "$R"
exits 0 'has mode 0777 instead of 0644' quarry get -n "$R/plain/file" usb/file
exits 1 'already exists' quarry get -n "$R/src/README" usb/file
for _ in 1 2; do
  exits 0 'is a separate copy' quarry get -r "$R/plain" usb
  same "$(cat usb/plain/file usb/plain/second | xargs)" 'data data'
  exits 1 '2 failed' quarry get -r "$R/src" usb
  same "$(find usb/src -type f | wc -l)" 2
done
exits 1 'case or Unicode' quarry get "$R/src/README" "$R/src/readme" usb
# An older file with another spelling is simply replaced.
quarry mv "$R/plain/second" "$R/plain/SECOND"
exits 0 'has mode' quarry get -r "$R/plain" usb
# A file stays if the link that should replace it cannot be made.
quarry ln -s elsewhere "$R/plain/link"; echo old >usb/plain/link
exits 1 'no symbolic links' quarry get -r "$R/plain" usb
same "$(cat usb/plain/link) $(find usb -name '.quarry-*')" 'old '

mkdir many
head -c 600K /dev/urandom >many/0
quarry put -r many "$R"
for number in {1..30}; do cp "$M$R/many/0" "$M$R/many/$number"; done
exits 1 'the local destination is full' quarry get -r -j 2 "$R/many" small
[ "$(grep -c 'No space left' said)" -lt 10 ]
same "$(find small -type f ! -size 600k)" ''
rm -r small/many; head -c 600K /dev/zero >small/old
exits 1 'No space left' quarry get "$R/many/0" small/old
cmp small/old <(head -c 600K /dev/zero)
same "$(ls -A small)" old

# The cluster's range of times ends in 2262.
touch -d 2300-01-01 small/late
exits 0 'only times from 1677 to 2262' quarry put small/late "$R"
