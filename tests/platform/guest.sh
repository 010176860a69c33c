#!/bin/bash
# guest.sh COMMAND...: runs a command on Debian 12's kernel, Linux 6.1, in User-Mode Linux. It needs root.
#
# The guest has one CPU and only a loopback interface. The command keeps the caller's environment and directory, and its
# output is printed when it ends. The machine's files are read-only, except within enclose.sh and in the directories
# QUARRY_TEST_LOGS and QUARRY_THRASH_LOGS. /run and TMPDIR are in the guest's memory.
set -euo pipefail

# The guest's first process.
# shellcheck disable=SC2317
boot() {
  mount -t proc proc /proc
  mount -t sysfs sys /sys
  mount --mkdir -t tmpfs shm /dev/shm
  mount --mkdir -t devpts pts /dev/pts
  # The size is what a dataserver needs to see, not what a test uses.
  mount -t tmpfs -o size=100G,mode=755 run /run
  mkdir -m 1777 /run/tmp
  mkdir /run/lib
  ln -s /usr/lib/uml/modules /run/lib/modules
  ln -s /proc/self/fd /dev/fd
  modprobe -d /run -a fuse loop veth bridge
  chmod 666 /dev/fuse
  ip link set lo up
  hostname localhost
  for shared in "$work" "${QUARRY_THRASH_LOGS:-}" "${QUARRY_TEST_LOGS:-}"; do
    [ -z "$shared" ] || mount -t hostfs -o "$shared" none "$shared"
  done
  ulimit -n 65536
  status=0
  TMPDIR=/run/tmp "$@" >"$work/output" 2>&1 </dev/null || status=$?
  echo "$status" >"$work/status"
  sync "$work/output" "$work/status"
  # A full sync would wait for a mount that the command has left hanging.
  busybox poweroff -fn
}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
{
  echo '#!/bin/bash -e'
  export -p
  declare -p work
  declare -f boot
  echo "cd ${PWD@Q}"
  echo "boot ${*@Q}"
} >"$work/init"
chmod +x "$work/init"
access=ro
[ -z "${ENCLOSED:-}" ] || access=rw
# Each system call of the guest passes between processes of the host, which is several times as fast on one CPU.
cpu=$(awk '/^Cpus_allowed_list/ { print $2 + 0 }' /proc/self/status)
# The kernel signals its whole process group when it ends. The namespace ends it if this script is killed.
TMPDIR=/dev/shm taskset --cpu-list "$cpu" setpriv --pdeathsig KILL unshare --pid --fork --kill-child setsid --fork --wait \
  linux.uml mem=3G rootfstype=hostfs $access "init=$work/init" "uml_dir=$work" con=null con0=null,fd:1 \
  </dev/null >"$work/console" 2>&1 || true
[ ! -e "$work/output" ] || cat "$work/output"
if ! [ -s "$work/status" ]; then
  echo "the guest has ended before its command:" >&2
  tail --lines 40 "$work/console" >&2
  exit 2
fi
exit "$(<"$work/status")"
