# shellcheck shell=bash disable=SC2154
create 1 --disk d1 --disk d2
ext4 c/dataserver-1/d1
tmpfs c/dataserver-1/d2
serve 1
put_files before
stop 1
fsfreeze -f c/dataserver-1/d1
serve 1 --disk-timeout-seconds 3
put_files during
fsfreeze -u c/dataserver-1/d1
eventually disk_is 1 up
check_files before

# The kernel keeps a process with a stuck thread, but its other disk is released.
fsfreeze -f c/dataserver-1/d1
eventually disk_is 1 failed
kill "${pid[1]}"
eventually flock -n c/dataserver-1/d2/lock true
fsfreeze -u c/dataserver-1/d1
wait "${pid[1]}"
