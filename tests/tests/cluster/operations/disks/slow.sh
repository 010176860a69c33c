# shellcheck shell=bash
create 3 --disk d1 --disk d2
slow=c/dataserver-3/d2
for disk in c/dataserver-{1,2}/d{1,2} c/dataserver-3/d1; do tmpfs "$disk"; done
ext4 $slow
for n in 1 2 3; do serve $n --disk-timeout-seconds 6; done
put_files before

until [ -e recovered ]; do
  fsfreeze -f $slow
  sleep 2
  fsfreeze -u $slow
done &
eventually status_says 'disk 6 is slow.*avoids'
gets_nothing() {
  local before
  before=$(chunks $slow)
  put_files during && put_files again && (($(chunks $slow) == before))
}
eventually gets_nothing
check_files before
touch recovered
eventually not status_says 'is slow'
eventually status_says 'health: ok'
check_files during
