# shellcheck shell=bash
# An ordinary user copies and restores read-only files and directories, also over an earlier run.
quarry user add reader --out reader.toml >/dev/null
home=/home/reader
as=(setpriv --bounding-set '-dac_override,-dac_read_search,-fowner' quarry --cluster reader.toml)
mkdir -p src/dir/sub
echo one >src/dir/file; echo deep >src/dir/sub/file; ln -s file src/dir/link
setfattr -n user.origin -v scanner src/dir/file src/dir src/dir/sub
chmod -R a-w src
expected=$(describe src)
check() {
  rm -rf back
  quiet "${as[@]}" get -r "$1" back
  same "$(describe back)" "$expected"
}
for _ in 1 2; do
  quiet "${as[@]}" put -r src $home
  quiet "${as[@]}" cp -rp $home/src/. $home/copy
  quiet "${as[@]}" cp -r $home/src/. $home/plain
  quiet "${as[@]}" get -r $home/copy/. got
  same "$(describe got)" "$expected"
  same "$(stat -c %a "$M$home/plain/dir")" 555
done

"${as[@]}" snapshot create $home/src s >/dev/null
for path in dir/file dir/sub dir ''; do
  echo changed | quarry put - $home/src/dir/sub/file
  "${as[@]}" snapshot restore $home/src --at s ${path:+"$path"} 2>said
  same "$(find "$M$home/src" -name '.quarry-*' -o ! -type l -perm /222 ! -path '*/sub/file')" ''
done
check $home/src

# Refused entries are reported, and the others are processed.
mkdir foreign; echo data >foreign/file; chmod 750 foreign; mknod device c 1 3
exits 1 'was copied, but has owner' "${as[@]}" put -r --owners foreign $home
same "$(quarry cat $home/foreign/file) $(stat -c %a "$M$home/foreign")" 'data 750'
exits 0 'has owner' "${as[@]}" put -a foreign $home
exits 1 'only a superuser' "${as[@]}" put -r device $home
quarry put -r foreign $home/theirs; quarry chmod 755 $home/theirs; quarry xattr set $home/theirs security.note x
exits 0 'security.note' "${as[@]}" cp -rp $home/theirs $home/mine
same "$(quarry cat $home/mine/file)" data

# A file in a directory that cannot be written stays as it is.
exits 1 'must be writable' "${as[@]}" get $home/foreign/file got/dir/file
same "$(cat got/dir/file)" one

# A plain copy in another group, or without its ACL, gets no further readers.
(umask 027 && "${as[@]}" mkdir $home/team && "${as[@]}" touch $home/team/file)
quiet "${as[@]}" cp -r $home/team $home/same
quarry chgrp -R 4243 $home/team
exits 0 'has mode 0600 instead of 0640' "${as[@]}" cp -r $home/team $home/other
quarry chmod 600 $home/same/file; quarry acl set user:77:r $home/same/file
exits 0 'its ACL was not copied' "${as[@]}" cp $home/same/file $home/unlisted
same "$(quarry stat -c %a $home/{same,other,other/file,unlisted} | xargs)" '750 700 600 600'
exits 0 'keeps its permissions' "${as[@]}" cp $home/unlisted $home/mine/file
