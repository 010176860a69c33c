# shellcheck shell=bash
create 1 --disk d1 --disk d2
tmpfs c/dataserver-1/d1
ext4 c/dataserver-1/d2
serve 1 --disk-timeout-seconds 3
put_files before
fsfreeze -f c/dataserver-1/d2
eventually disk_is 2 failed
eventually status_says 'not responding for'
put_files during
check_files during
fsfreeze -u c/dataserver-1/d2
eventually disk_is 2 up
check_files before
