# shellcheck shell=bash
# With --owners a tree arrives exactly, whatever its new parent passes on. Otherwise the differences are reported.
mkdir -p src/dir src/listed share
for name in private program listed/file old future; do echo "$name" >"src/$name"; done
ln -s nowhere src/link; ln -P src/link src/link2; ln src/old src/dir/old; mkfifo src/pipe; mknod src/null c 1 3
perl -MSocket -e 'socket(S, AF_UNIX, SOCK_STREAM, 0); bind(S, sockaddr_un("src/socket")) or die'
chown -h 1234:2345 src/program src/link src/dir
chmod 6755 src/program; setcap cap_net_raw+ep src/program
setfattr -n user.a -v 1 src/private src/dir; setfattr -h -n trusted.b -v 2 src/link
chmod 440 src/private; chmod 555 src/dir
setfacl -m u:77:r src/listed/file src/pipe; setfacl -d -m u:78:rx src/listed
touch -d '1960-01-01 00:00:00.123456789' src/old; touch -d '2200-01-01' src/future; touch -h -d '2001-02-03 04:05:06.7' src/link
quarry mkdir "$R/share"
for share in share "$M$R/share"; do
  chgrp 4243 "$share"; chmod 2775 "$share"; setfacl -d -m u:4242:rwx,o::- "$share"
done
expected=$(describe src)
for _ in 1 2; do
  quiet quarry put -r --owners src "$R/share"
  same "$(describe "$M$R/share/src")" "$expected"
  quiet quarry cp -rp "$R/share/src/." "$R/share/copy"
  quiet quarry get -r --owners "$R/share/copy/." share/got
  same "$(describe share/got)" "$expected"
done

quiet quarry put --owners src/program "$R/share/program"
exits 0 'has mode 0755 instead of 6755' quarry get "$R/share/program" program
grep -q security.capability said
exits 0 'has mode 0755 instead of 6755' quarry put src/program "$R/program"
exits 0 'its ACL was not copied' quarry put src/listed/file "$R/file"
exits 0 'has an ACL that the original does not have' quarry get "$R/file" share/file
quiet quarry put src/old "$R/share/old"
same "$(stat -c %a "$M$R/share/old")" 644

# Without the right to change owners, the contents still arrive.
exits 1 'has owner 0:0 instead of 1234:2345' setpriv --bounding-set -chown quarry get -r --owners "$R/share/src" mine
same "$(cat mine/program) $(stat -c %a mine/program mine/dir | xargs)" 'program 755 555'
exits 0 'has owner 0:0' setpriv --bounding-set -chown quarry get -a "$R/share/src" tolerated

# A skipped entry is not a success.
exits 1 'only root can create a device' setpriv --bounding-set -mknod quarry get -r "$R/share/src" nodes
[ -S nodes/socket ]
