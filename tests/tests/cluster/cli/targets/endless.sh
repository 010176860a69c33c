# shellcheck shell=bash
# Holes are not read, and nothing is copied into itself.
echo begin >sparse; truncate -s 4T sparse; echo end >>sparse
quiet quarry put sparse "$R/named"
quiet quarry put - "$R/input" <sparse
quiet quarry append "$R/appended" sparse
for name in named input appended; do
  quiet quarry get "$R/$name" /dev/null
  quiet quarry get "$R/$name" back
  same "$(head -1 back) $(tail -c 4 back) $(stat -c %s back)" "begin end $(stat -c %s sparse)"
done
rm sparse back
quarry truncate -s 4000P "$R/named"
quiet quarry get "$R/named" /dev/null

quarry mkdir -p "$R/tree/sub"; echo data | quarry put - "$R/tree/file"
mkdir -p outer/bound part
trap 'umount outer/bound; quarry umount part' EXIT
mount --bind "$M$R/tree/sub" outer/bound
quarry mount --subdir "$R/tree" part >/dev/null
ln -s "$M$R/tree" link
for tree in "$M$R/tree" part link "$M$R/tree/sub/.."; do
  exits 1 'into itself' quarry put -r "$tree" "$R/tree/sub/copy"
  exits 1 'into itself' quarry get -r "$R/tree" "$tree/sub/copy"
done
exits 1 'into itself' quarry get -r "$R/tree" outer/bound/copy
exits 1 'into itself' quarry cp -r "$R/tree/sub/../." "$R/tree/sub"
same "$(quarry ls "$R/tree/sub")" ''
quiet quarry cp -r "$R/tree" "$R/tree/../beside"

# Here only a part of the source, or of the destination, lies on the mount.
exits 1 'into itself' quarry put -r outer "$R/tree/sub/copy"
quarry mkdir -p "$R/tree/bound/deeper"
exits 1 'into itself' quarry get -r "$R/tree/." outer
[ "$(find "$M$R/tree" | wc -l)" -lt 20 ]

exits 1 'to itself' quarry append "$R/tree/file" part/file
exits 1 'to itself' quarry append "$R/tree/file" <link/file
same "$(cat part/file)" data
