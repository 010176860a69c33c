#!/bin/bash
# enclose.sh DIR COMMAND...: runs a command with its own network, processes and mounts, on an overlay of the root file
# system. Only writes to DIR last, and the machine's cgroups and sysctls are read-only.
set -euo pipefail
[ $$ = 1 ] || exec unshare --net --mount --pid --uts --ipc --fork --kill-child --propagation private bash "$0" "$@"
kept=$(realpath "$1") start=$PWD
shift
layers=$kept/.layers
mkdir -p "$layers"
mount -t tmpfs layers "$layers"
mkdir "$layers"/{upper,work,root}
mount -t overlay root -o "lowerdir=/,upperdir=$layers/upper,workdir=$layers/work" "$layers/root"
cd "$layers/root"
mount -t proc proc proc
mount -t sysfs -o ro sys sys
mount -t tmpfs run run
mount --bind /dev dev
mount -t devpts pts dev/pts
mount -t tmpfs shm dev/shm
mkdir -p ".$kept" old
mount --bind "$kept" ".$kept"
mount --rbind /sys/fs/cgroup sys/fs/cgroup
for path in sys/fs/cgroup/* sys/fs/cgroup; do
  if mountpoint -q "$path"; then mount -o remount,bind,ro "$path"; fi
done
for path in proc/sys/{vm,kernel,fs}; do mount --bind -o ro "$path" "$path"; done
pivot_root . old
cd "$start"
umount -l /old
mount --make-rshared /
ip link set lo up
hostname localhost
rm -f /etc/hosts /etc/resolv.conf
echo '127.0.0.1 localhost' >/etc/hosts
echo 'nameserver 127.0.0.1' >/etc/resolv.conf
ENCLOSED=$kept "$@"
