#!/bin/sh
# Runs one test in mount and network namespaces of its own; scripts/test.sh makes this Cargo's test runner.
#
# Tests that run at the same time then cannot take each other's ports or keep each other's mounts busy, the mounts of a
# killed test disappear with it, and no test can reach anything but its own loopback interface. /dev/shm is
# private too: libfaketime leaves semaphores there that are named after process ids, which are reused.
if [ "$(id -u)" != 0 ]; then exec "$@"; fi
# Clients remember the metaservers of each cluster here.
export XDG_STATE_HOME=/dev/shm/state
exec unshare --mount --net sh -c 'ip link set lo up && mount -t tmpfs tmpfs /dev/shm && exec "$@"' sh "$@"
