# shellcheck shell=bash
# Every command of the protocol, with real clients.

quarry volume create /vm/disk --size 16M
start_gateway main
disk=$(uri main /vm/disk)

nbdinfo --no-content --json "$disk" >info.json
for property in '"export-size": 16777216' '"is_read_only": false' '"can_'{flush,fua,trim,zero}'": true' '"base:allocation"'; do
  grep -qF "$property" info.json || fail "$property is missing: $(<info.json)"
done

# Unaligned writes, FUA, write-zeroes and trim. A later connection sees them, and block status shows the holes.
io "$disk" 'write -P 1 0 3M' 'write -f -P 2 4097 3' 'write -z -u 1M 512K' 'discard 1536K 512K' flush
io "$disk" 'read -P 1 0 4097' 'read -P 2 4097 3' 'read -P 1 4100 1000' 'read -P 0 1M 1M' 'read -P 1 2M 1M' 'read -P 0 3M 1M'
map=$(nbdinfo --map "$disk" | awk '{ printf "%d+%d:%s ", $1 / 1048576, $2 / 1048576, $4 }')
[[ $map == '0+1:data 1+1:hole,zero 2+1:data 3+13:hole,zero ' ]] || fail "unexpected map: $map"
prints '"start": 1048576, "length": 1048576' qemu-img map -f raw --output=json "$disk"

fio --name=verify --ioengine=nbd --uri="$disk" --size=4M --rw=randwrite --bsrange=512-64k --iodepth=16 --fsync=64 \
  --verify=crc32c --verify_fatal=1 >fio.log

image() {
  truncate -s 16M "$1"
  dd if=/dev/urandom of="$1" bs=1M seek="$2" count=3 conv=notrunc status=none
}
image first.img 5
qemu-img convert -n -f raw -O raw first.img "$disk"
qemu-img compare -q -f raw -F raw first.img "$disk"

# nbdcopy sends no flush, but the gateway flushes before it closes the connection.
image second.img 13
nbdcopy second.img "$disk"
quarry cat /vm/disk | cmp - second.img
nbdcopy "$disk" copy.img
cmp copy.img second.img

# So does a gateway that is stopped.
hold "$disk"
prints wrote held 'write -P 9 0 64K'
end_gateway main TERM
release
[[ ! -e main.sock ]] || fail 'the socket was left behind'
start_gateway main
io "$disk" 'read -P 9 0 64K'

