# shellcheck shell=bash
create 1 --disk d1 --disk d2
dir=c/dataserver-1 config=c/dataserver-1/dataserver.toml
is_empty() { [ -z "$(ls -A "$1")" ]; }
tmpfs $dir/d1
ext4 $dir/d2
serve 1
put_files old

# A late mount.
stop 1
umount $dir/d2
serve 1
is_empty $dir/d2
mount -o loop,noinit_itable $dir/d2.img $dir/d2
eventually disk_is 2 up
check_files old

# A new disk, after a mistake.
tmpfs $dir/d3
printf '\n[[disks]]\npaht = "d3"\n' >>$config
reload 1
logs 1 'keeping the previous configuration.*paht'
sed -i s/paht/path/ $config
reload 1
eventually disk_is 3 up

# A removed disk is released, and its bare mount point is not formatted.
timeout 120 quarry disk remove 2 --wait
eventually umount $dir/d2
reload 1
logs 1 'nothing is mounted at'
is_empty $dir/d2
tmpfs $dir/d2
reload 1
eventually disk_is 4 up
check_files old

# A disk that vanishes is replaced only with a confirmation.
umount --lazy $dir/d3
tmpfs $dir/d3
reload 1
logs 1 'it held disk 3'
is_empty $dir/d3
sed -i '1i replace_disk = ["d3"]' $config
reload 1
eventually disk_is 5 up
put_files new
check_files new
