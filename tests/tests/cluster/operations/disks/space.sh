# shellcheck shell=bash
create 3 --disk d1
disk=c/dataserver-3/d1
for n in 1 2 3; do
  tmpfs c/dataserver-$n/d1 200m
  serve $n
done
put_files first
stop 3
put_files missed
before=$(chunks $disk)
fallocate -l 160M $disk/ballast
serve 3
eventually status_says 'too full for background work'
(($(chunks $disk) == before))
rm $disk/ballast
eventually has_chunks $disk $((before + 6))
