#!/bin/bash
# Runs in User-Mode Linux: exports a mount through the kernel's NFS server, and uses it with the kernel's client.
set -euxo pipefail
work=$PWD
export HOME=/run QUARRY_CLUSTER=/run/dev/client.toml
grep -q 'User Mode Linux' /proc/cpuinfo
for dir in /mnt /srv /var/lib/nfs; do mount -t tmpfs tmpfs $dir; done
mkdir -p /run/{rpcbind,many} /srv/share /mnt/{3,4.2,other} /var/lib/nfs/v4recovery
touch /var/lib/nfs/{etab,rmtab}
modprobe -d /run -a nfsd nfsv3 nfsv4
mount -t nfsd nfsd /proc/fs/nfsd
# Debian's manage-gids would discard the client's groups.
mount --bind /dev/null /etc/nfs.conf
# The guest's root file system cannot be the root of NFS 4.
echo '/srv 127.0.0.1(ro,fsid=0,no_subtree_check)' >>/etc/exports

# The guest has no systemd. These are the commands of nfs-server.service.
systemctl() {
  case $1 in
    start) exportfs -r && rpc.nfsd -G 10 -L 10 4 ;;
    stop) rpc.nfsd 0 && exportfs -au && exportfs -f ;;
  esac
}
export -f systemctl

quarry dev --dir /run/dev --dataservers 1 --detach --no-dashboard
quarry mkdir /share
quarry mount -o export,subdir=/share /srv/share
quarry mount /mnt/other
rpcbind
# The recipe serves only NFS 4. The rest of the test also covers clients that have only NFS 3.
systemctl start nfs-server
grep -e '-3 +4' /proc/fs/nfsd/versions
systemctl stop nfs-server
rm /etc/nfs.conf.d/quarry.conf
rpc.mountd
systemctl start nfs-server
mount -t nfs -o vers=3,nolock,timeo=20 127.0.0.1:/srv/share /mnt/3
mount -t nfs -o vers=4.2,timeo=20 127.0.0.1:/share /mnt/4.2
seq -f /run/many/file-%06g 400 | xargs touch

for version in 3 4.2; do
  mkdir /mnt/$version/$version
  quarry put -r /run/many /share/$version
  cd /mnt/$version/$version
  install -d -m 770 -g 777 crew
  setpriv --reuid 1234 --regid 1234 --groups 777 touch crew/file
  rm -r many
  cd crew
  exportfs -f
  for _ in 1 2; do echo 2 >/proc/sys/vm/drop_caches; done
  cp /bin/bash copy
  cmp /bin/bash /mnt/other/share/$version/crew/copy
done

flock_through_nfs='flock -n -E 7 /mnt/4.2/3/crew/file true'
$flock_through_nfs
python3 -c "import fcntl, os
file = open('/mnt/other/share/3/crew/file', 'w')
fcntl.lockf(file, fcntl.LOCK_EX)
assert os.system('$flock_through_nfs') == 7 << 8"

runs=()
for version in 3 4.2; do
  fsx -S 1 -N 1000 -P /run /mnt/$version/$version/fsx &
  runs+=($!)
done
for crash in false true; do
  until [ -s /srv/share/3/fsx ] && [ -s /srv/share/4.2/fsx ]; do sleep 0.2; done
  sleep 1
  kill -0 "${runs[@]}"
  if $crash; then
    pid=$(getfattr --only-values -n system.quarry.mount.process /srv/share)
    systemctl stop nfs-server
    kill -9 "$pid"
  fi
  bash -e "$work/restart.sh"
done
for run in "${runs[@]}"; do wait "$run"; done
echo passed
