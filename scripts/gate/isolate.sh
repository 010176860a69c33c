#!/bin/sh
# Runs one test; scripts/test.sh makes this Cargo's test runner.
#
# The test's servers log to the directory QUARRY_TEST_LOGS, which is kept if the test fails or is killed.
#
# Where permitted, the test gets mount and network namespaces of its own. Tests that run at the same time then cannot take
# each other's ports or keep each other's mounts busy, the mounts of a killed test disappear with it, and no test can reach
# anything but its own loopback interface. /dev/shm is private too: libfaketime leaves semaphores there that are named
# after process ids, which are reused. So is /run/netns, where tests remove the namespaces of dead processes.
[ -n "${NEXTEST_TEST_NAME:-}" ] || exec "$@"
export QUARRY_TEST_LOGS="${QUARRY_KEPT_LOGS:?}/$NEXTEST_TEST_NAME.$$"
mkdir -p "$QUARRY_TEST_LOGS"
if [ "$QUARRY_NAMESPACES" = true ]; then
  # Clients remember the metaservers of each cluster here.
  export XDG_STATE_HOME=/dev/shm/state
  set -- unshare --mount --net sh -c 'ip link set lo up && mount -t tmpfs tmpfs /dev/shm &&
    mount --mkdir -t tmpfs tmpfs /run/netns && exec "$@"' sh "$@"
fi
# Nextest ends a hung test by signalling its whole process group.
trap : TERM
# Records the outcome, and the CPU time of the test's processes in hundredths of a second.
record() {
  read -r _ _ _ _ _ _ _ _ _ _ _ _ _ _ _ user system _ </proc/$$/stat
  echo "$1 $((user + system)) $NEXTEST_BINARY_ID $NEXTEST_TEST_NAME" >>"${QUARRY_RESULTS:?}"
}
"$@" && record passed && exec rm -rf "$QUARRY_TEST_LOGS"
status=$?
record failed
if ! rmdir "$QUARRY_TEST_LOGS" 2>/dev/null; then
  (cd "$QUARRY_TEST_LOGS" && tail --verbose --lines 10 -- * | tail --lines 200) >&2
  echo "the servers' logs are in $QUARRY_TEST_LOGS" >&2
fi
exit $status
