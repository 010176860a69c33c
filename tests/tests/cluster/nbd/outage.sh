# shellcheck shell=bash
# Continues restart.sh with outages of the servers.

# This one is longer than the default deadline of a client.
kill_server metaserver
kill_server dataserver
prints wrote held 'write -P 4 3M 1M'
held 'aio_write -f -P 5 4M 1M'
held 'aio_write -z -u 0 1M'
held 'aio_read -P 3 2M 1M'
sleep 70
start_server metaserver
start_server dataserver
held aio_flush
! grep failed held.log || fail 'a request failed'
reads 0 0 1M
reads 4 3M 1M
reads 5 4M 1M

# A gateway without unflushed writes stops cleanly, and its successor answers the request that was waiting.
held flush
kill_server metaserver
kill_server dataserver
held 'aio_read -P 2 1M 1M'
end_gateway nbd TERM
start_server metaserver
start_server dataserver
start_gateway nbd
held aio_flush
! grep failed held.log || fail 'a request failed'
reads 2 1M 1M
