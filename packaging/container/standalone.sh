#!/bin/sh
# The image's entry point. It passes arguments to quarry. Without any, it runs a one-machine cluster in /data.
set -eu
[ $# = 0 ] || exec quarry "$@"

fail() {
  echo "quarry: $*" >&2
  exit 1
}

servers=
start() {
  "$@" &
  servers="$! $servers"
}

# The last to start stops first.
stop() {
  for pid in $servers; do
    kill "$pid" 2>/dev/null || true
    wait "$pid" || true
  done
}

pause() {
  for pid in $servers; do
    kill -0 "$pid" 2>/dev/null || fail "a server has ended: see the messages above"
  done
  sleep 1
}

[ -w /data ] || fail "uid $(id -u) cannot write to /data: change the volume's owner, or the container's user"
cd /data
exec 9>lock
flock -n 9 || fail "another container is using the volume at /data"
if ! [ -d cluster ]; then
  rm -rf cluster.new
  quarry cluster init cluster.new --server 127.0.0.1 --admin admin --dashboard >/dev/null
  mv cluster.new cluster
  sync /data
fi
if [ -z "${QUARRY_ACCESS_KEY-}${QUARRY_SECRET_KEY-}" ]; then
  [ -s secret-key ] || (umask 077 && head -c 30 /dev/urandom | base64 >secret-key && sync secret-key)
  QUARRY_ACCESS_KEY=quarry QUARRY_SECRET_KEY=$(cat secret-key)
  export QUARRY_ACCESS_KEY QUARRY_SECRET_KEY
  echo "the access key is 'quarry', and its secret is in /data/secret-key"
fi

cd cluster
# Kubernetes may have opened these to the pod's group, and the certificates may have expired meanwhile.
chmod 600 ./*/*.pem client.toml
for identity in client.toml dataserver-1/identity.pem; do
  quarry cert issue --config metaserver-1/metaserver.toml --out $identity >/dev/null ||
    echo "keeping the old certificate in $identity"
done

trap stop EXIT
trap 'exit 0' TERM INT
start quarry metaserver run --config metaserver-1/metaserver.toml \
  --dashboard-listen 0.0.0.0:7443 --dashboard-url "${QUARRY_DASHBOARD_URL:-https://localhost:7443}"
start quarry dataserver run --config dataserver-1/dataserver.toml --host container
until quarry stat / >/dev/null 2>&1; do pause; done
quarry stat /buckets >/dev/null 2>&1 || quarry mkdir -m 1777 /buckets
set -f
for bucket in $(echo "${QUARRY_BUCKETS-}" | tr ',\r' '  '); do
  echo "$bucket" | grep -Eqx '[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]' || fail "QUARRY_BUCKETS: '$bucket' is not a valid bucket name"
  quarry mkdir -p -m 700 "/buckets/$bucket"
done
start quarry gateway s3 --listen :9000 --allow-http --root /buckets --key-user admin
echo "to log in to the dashboard, run 'quarry dashboard' in this container"
while :; do pause; done
