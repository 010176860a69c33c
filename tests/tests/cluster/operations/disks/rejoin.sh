# shellcheck shell=bash disable=SC2154
create 1
serve 1
join() { serve 2 --disk "$PWD/disk" --listen "${address[2]}" --join "$token"; }
token=$(quarry cluster join-token --role dataserver)
join
timeout 120 quarry dataserver remove 2 --wait
stop 2
find disk -mindepth 1 -delete

# The spent token changes nothing.
cp c/dataserver-2/identity.pem old.pem
not timeout 60 quarry dataserver run --config c/dataserver-2/dataserver.toml --join "$token" 2>spent.log
grep -q 'no longer accepts the identity' spent.log
cmp old.pem c/dataserver-2/identity.pem

token=$(quarry cluster join-token --role dataserver)
join
logs 2 'joined the cluster as dataserver 3'
stop 2
join
eventually disk_is 3 up
