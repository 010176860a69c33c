# shellcheck shell=bash
# QEMU, with the manual's options in $drive, continues after its gateway has restarted or lost its lease.

start_server metaserver
start_server dataserver
quarry volume create /vm/disk --size 16M
start_gateway nbd
hold --image-opts "driver=raw,${drive:?}"

prints wrote held 'write -P 1 0 1M'
end_gateway nbd TERM
reads 1 0 1M &
request=$!
start_gateway nbd
wait $request

prints wrote held 'write -P 2 1M 1M'
signal_gateway nbd STOP
# This gets the lock once the lease has ended, and changes nothing.
start_gateway other --attach-timeout 2m
io "$(uri other /vm/disk)" 'read -P 1 0 1M'
end_gateway other TERM
signal_gateway nbd CONT
prints wrote held 'write -f -P 3 2M 1M'
reads 2 1M 1M
