# shellcheck shell=bash
create 1 --disk d1
disk=c/dataserver-1/d1
mkdir -p $disk
truncate -s 1G image
mkfs.btrfs -q image
mount -o loop image $disk
serve 1
head -c 2M /dev/urandom >file
put_files f
check_files f
sync -f $disk
used=$(df --output=used -m $disk | tail -1)
echo "12 MiB of files take $used MiB"
((used < 48))
