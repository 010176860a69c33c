# shellcheck shell=bash
# Each kind of process runs with each kind of unwritable output.

# Descriptor 4 is a pipe without a reader, 5 a full device, and 6 a file at the size limit.
exec 4> >(true)
wait $!
truncate -s 4G limit
exec 5>/dev/full 6>>limit
ulimit -f $((4 << 20))
export QUARRY_LOG=info
mkdir mnt

exits_with() {
  local code=0
  "${@:2}" 1>&"$broken" 2>&1 || code=$?
  ((code == $1)) || fail "${*:2}: exit code $code with descriptor $broken"
}

for broken in 4 5 6; do
  run_server metaserver 1>&$broken 2>&1 &
  processes=($!)
  run_server dataserver 1>&$broken 2>&1 &
  processes=($! "${processes[@]}")
  eventually quarry volume create /disk-$broken --size 1M
  quarry gateway nbd --listen unix:main.sock 1>&$broken 2>&1 &
  processes=($! "${processes[@]}")
  quarry mount --foreground mnt 1>&$broken 2>&1 &
  processes=($! "${processes[@]}")

  eventually io "$(uri main /disk-$broken)" 'write -f -P 1 0 1M'
  eventually test -e mnt/disk-$broken
  quarry cat /disk-$broken | cmp - mnt/disk-$broken
  exits_with 1 quarry stat /missing
  exits_with 2 quarry --no-such-flag
  exits_with $((broken != 4)) quarry cat /disk-$broken

  for process in "${processes[@]}"; do
    kill "$process"
    wait "$process" || fail "process $process of ${processes[*]}: exit code $? with descriptor $broken"
  done
done
