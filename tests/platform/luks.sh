#!/bin/bash
# Runs in User-Mode Linux, which has dm-crypt: servers recognize ext4 and btrfs on LUKS, and a closed volume.
set -euxo pipefail
export HOME=/run QUARRY_CLUSTER=/run/site/client.toml DM_DISABLE_UDEV=1
grep -q 'User Mode Linux' /proc/cpuinfo
mount -t tmpfs tmpfs /mnt
mkdir /mnt/{ext4,btrfs,closed}
modprobe -d /run -a aes_generic cbc ecb xts hmac sha256_generic dm-crypt btrfs

head -c 32 /dev/urandom >/run/key
for kind in ext4 btrfs; do
  truncate -s 1G /run/$kind.image
  cryptsetup luksFormat -q --pbkdf pbkdf2 --pbkdf-force-iterations 1000 /run/$kind.image /run/key
  cryptsetup open --disable-keyring --key-file /run/key /run/$kind.image $kind
  "mkfs.$kind" -q /dev/mapper/$kind
  mount /dev/mapper/$kind /mnt/$kind
done
echo 'closed /dev/missing none luks' >/etc/crypttab
echo '/dev/mapper/closed /mnt/closed ext4 defaults' >/etc/fstab

quarry cluster init /run/site --server 127.0.0.1 --disk=/mnt/{ext4,btrfs,closed}/disk
for role in metaserver dataserver; do
  quarry $role run --config "$(find /run/site -name $role.toml)" &
done
for _ in $(seq 60); do
  sleep 1
  status=$(quarry status --json || true)
  if [ "$(grep -c '"luks"' <<<"$status")" = 2 ] && grep -q 'closed/disk of dataserver 1 is locked' <<<"$status"; then
    [ ! -e /mnt/closed/disk ]
    kill -KILL %1 %2
    wait
    exec echo passed
  fi
done
