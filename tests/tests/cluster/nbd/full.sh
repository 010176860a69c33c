# shellcheck shell=bash
# The cluster is full while a volume has unflushed writes.

mount -t tmpfs -o size=256m tmpfs disk
start_server metaserver
start_server dataserver
quarry volume create /disk --size 16M
quarry volume create /other --size 16M
start_gateway main
hold "$(uri main /disk)"
prints wrote held 'write -f -P 1 0 1M'

refused 'No space' dd if=/dev/zero of=disk/filler bs=1M
prints wrote held 'write -P 2 1M 3M'
prints 'No space' held 'write -f -P 3 4M 1M'
reads 1 0 1M
reads 2 1M 3M
prints 'bytes at offset' held 'discard 2M 1M'
reads 0 2M 1M

# A client that gives up leaves its volume unlocked.
refused 'No space' io "$(uri main /other)" 'write -f 0 1M'
eventually quarry volume remove /other

rm disk/filler
resumes() { [[ $(held 'write -f -P 3 4M 1M') == *wrote* ]]; }
eventually resumes
end_gateway main KILL || true
release
start_gateway main --attach-timeout 2m
io "$(uri main /disk)" 'read -P 1 0 1M' 'read -P 2 1M 1M' 'read -P 0 2M 1M' 'read -P 2 3M 1M' 'read -P 3 4M 1M'
