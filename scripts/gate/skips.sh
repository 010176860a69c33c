#!/usr/bin/env bash
# Prints the tests that cannot run on this machine, one per line: a part of the name, and the reason.
# scripts/test.sh skips and reports them. Run in any other way, they fail.
set -euo pipefail

needs_linux() {
  printf '%s\n' "$1" "$(uname -r)" | sort --version-sort --check=quiet || echo "$2 needs Linux $1"
}
needs_linux 6.12 id_mapped_mounts_behave_as_on_a_local_disk
needs_linux 6.18 writes_before_sync_survive_a_killed_mount
needs_linux 6.18 large_directories_are_listed_and_evicted

if [ "$(id -u)" != 0 ] || ! [ -e /dev/fuse ]; then
  echo "mountpoint::tests::mount_errors_name_the_obstacle needs root and /dev/fuse"
fi
if ! [ -c /dev/fuse ] || ! (: <>/dev/fuse) 2>/dev/null || { [ "$(id -u)" != 0 ] && ! command -v fusermount3 >/dev/null; }; then
  echo "a_mount_and_the_commands_see_the_same_files needs /dev/fuse, and root or fusermount3"
fi

# User-Mode Linux 6.1 has a fixed buffer for the processor's registers, which those of AMX exceed (HOST_FP_SIZE).
if [ "$(uname -m)" != x86_64 ] || grep -qw amx_tile /proc/cpuinfo; then
  echo "linux_6_1 needs an x86-64 processor without AMX"
fi
if [ "$(uname -m)" != x86_64 ]; then
  printf 'platform::long::%s needs User-Mode Linux, on x86-64\n' encrypted_disks nfs_and_samba
fi

# The test needs 4 %, and other tests take some space meanwhile.
read -r free total < <(stat --file-system --format '%a %b' "${TMPDIR:-/tmp}")
if ((free * 100 < total * 8)); then
  echo "repair_continues_on_a_disk_too_full_for_clients needs 8 % of free space in ${TMPDIR:-/tmp}"
fi
