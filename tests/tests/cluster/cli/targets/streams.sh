# shellcheck shell=bash
# Pipes, devices and kernel files as source and as target.
quiet quarry put <(echo one) "$R/a"
echo two | quiet quarry put /dev/stdin "$R/b"
mkfifo pipe
echo three >pipe & quiet quarry put pipe "$R"
echo four >pipe & quiet quarry append "$R/a" pipe
quiet quarry put /dev/null "$R/empty"
same "$(quarry cat "$R/a" "$R/b" "$R/pipe" "$R/empty" | xargs)" 'one four two three'
quiet quarry put -r pipe "$R/node"
quiet quarry get -r "$R/node" node
[ -p node ]
for file in /proc/version /sys/devices/system/cpu/possible; do
  quiet quarry put $file "$R/kernel"
  same "$(quarry cat "$R/kernel")" "$(cat $file)"
done

# Other data written to the same output is kept.
{ echo before; quarry get "$R/b" /dev/stdout; echo after; } >out
quarry get "$R/b" /dev/fd/3 3>>out
same "$(xargs <out) $(quarry get "$R/b" /dev/stdout | cat)" 'before two after two two'
quarry get "$R/b" pipe & same "$(cat pipe)" two
wait

head -c 1M /dev/urandom >image; cp image original
device=$(losetup -f --show image)
trap 'losetup -d "$device"' EXIT
quiet quarry put "$device" "$R/image"
dd if=/dev/zero of="$device" bs=1M count=1 status=none
quiet quarry get "$R/image" "$device"
cmp "$device" original
quarry append "$R/image" original
exits 1 'No space left' quarry get "$R/image" "$device"
