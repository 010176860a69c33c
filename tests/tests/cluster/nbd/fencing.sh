# shellcheck shell=bash
# A gateway is paused with unflushed writes until another has attached its volume. It must change nothing afterwards.

start_gateway new --attach-timeout 2m

# In each round, the old writer starts with another kind of request.
number=0
for change in flush 'write -f -P 3 2M 64K' 'discard 0 1M' 'write -z -u 0 1M'; do
  volume=/vm/disk-$((number += 1))
  quarry volume create $volume --size 8M
  start_gateway old
  hold "$(uri old $volume)"
  prints wrote held 'write -f -P 1 0 4M'
  prints wrote held 'write -P 2 0 128K'
  signal_gateway old STOP

  # This waits for the end of the old gateway's lease. The new writer leaves again, so that no lock protects its data.
  io "$(uri new $volume)" 'write -P 5 0 64K' flush
  quarry cat $volume >expected.img
  signal_gateway old CONT

  # The gateway may buffer a change before it learns of its loss, but it cannot acknowledge a flush.
  held "$change" >/dev/null
  prints 'Input/output error' held 'write -f -P 4 3M 64K'
  release
  end_gateway old TERM || true
  quarry cat $volume | cmp - expected.img
  io "$(uri new $volume)" 'read -P 5 0 64K' 'read -P 1 128K 3968K'
done
end_gateway new TERM
