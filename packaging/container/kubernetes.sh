#!/bin/sh
# The steps of the Helm chart's pods: kubernetes.sh STEP [ARGUMENT...]. The chart sets the variables in capitals, and
# mounts the pod's Secret at /secret. /data is a persistent volume for servers, and temporary for other pods.
set -eu

fail() {
  echo "quarry: $*" >&2
  exit 1
}

# Copies a credential to where it can be renewed. A renewed copy stays until the Secret changes, or while
# the disk is full.
adopt() {
  if ! cmp -s "/secret/$1" "/data/$1.issued"; then
    for copy in "/data/$1" "/data/$1.issued"; do
      (umask 077 && cat "/secret/$1" >/data/new && sync /data/new && mv /data/new "$copy") || break
    done
  fi
  chmod 600 "/data/$1"
}

# send METHOD TYPE PATH NAME: sends the files in the directory NAME to the API server, as a Secret.
send() {
  account=/var/run/secrets/kubernetes.io/serviceaccount data=
  for file in "$4"/*; do data="$data${data:+,}\"${file##*/}\":\"$(base64 -w0 "$file")\""; done
  echo "Authorization: Bearer $(cat $account/token)" >header
  echo "{\"apiVersion\":\"v1\",\"kind\":\"Secret\",\"metadata\":{\"name\":\"$RELEASE-$4\"},\"data\":{$data}}" |
    curl --silent --show-error --fail-with-body --max-time 60 --cacert $account/ca.crt --output reply \
      --request "$1" --header "Content-Type: application/$2" --header @header --data-binary @- \
      "https://$(address "$KUBERNETES_SERVICE_HOST" "$KUBERNETES_SERVICE_PORT")/api/v1/namespaces/$(cat $account/namespace)/secrets$3" ||
    fail "cannot store the Secret $RELEASE-$4: $(cat reply)"
}

# Adds or replaces keys of a Secret.
apply() { send PATCH apply-patch+yaml "/$RELEASE-$1?fieldManager=quarry&force=true" "$1"; }

address() {
  case $1 in
    *:*) echo "[$1]:$2" ;;
    *) echo "$1:$2" ;;
  esac
}

issue() { quarry cert issue --authority /data/authority.pem "$@" >/dev/null; }

become_admin() {
  adopt authority.pem
  rm -f /tmp/admin.toml
  issue --user admin --metaservers "$METASERVERS" --out /tmp/admin.toml
  [ -L "$QUARRY_CLUSTER" ] || ln -s /tmp/admin.toml "$QUARRY_CLUSTER"
}

# Whether every placement group has all its replicas.
is_redundant() {
  counts=$(quarry status --json | grep -o '"unclean": *[0-9]*') && ! echo "$counts" | grep -q '[1-9]'
}

# A POST fails if the Secret exists, so no CA is ever replaced.
create_authority() {
  for server in $(echo "$METASERVERS" | tr , ' '); do set -- "$@" --metaserver "${server#*=}"; done
  quarry cluster init new --admin admin --dataservers "$DATASERVERS" --replicas "$REPLICAS" "$@" >/dev/null
  mkdir authority
  cp new/metaserver-1/authority.pem new/metaserver-1/seed.toml authority
  echo "$METASERVERS" >authority/metaservers
  send POST json '' authority
  cp authority/authority.pem /data
}

# Stores new certificates in the Secrets, for the pods that start from now on.
step_credentials() {
  if [ -e /secret/authority.pem ]; then
    [ "$(cat /secret/metaservers)" = "$METASERVERS" ] ||
      fail "metaserver.count and clusterDomain cannot change: the metaservers are $(cat /secret/metaservers)"
    become_admin
  elif [ "$1" = install ]; then
    create_authority
  else
    fail "the Secret $RELEASE-authority is missing: restore it from your copy"
  fi
  mkdir admin csi gateway dataserver
  for id in $(seq "$DATASERVERS"); do issue --dataserver "$id" --out "dataserver/$id.pem"; done
  for user in admin csi gateway dataserver; do
    issue --user $user --metaservers "$METASERVERS" --out $user/client.toml
    apply $user
  done
  [ "$1" = upgrade ] && [ -e /secret/founded ] || return 0
  until is_redundant; do
    echo "waiting until all data has its replicas: see 'quarry status', or upgrade with --no-hooks"
    sleep 5
  done
  for id in $(quarry disk list --json | sed -n 's/.*"server": *\([0-9]*\).*/\1/p' | sort -u); do
    [ "$id" -le "$DATASERVERS" ] || fail "dataserver.count is too low for dataserver $id: run 'quarry dataserver remove $id --wait' first"
  done
}

add_user() { quarry user show "$1" >/dev/null 2>&1 || quarry user add "$@" >/dev/null; }

# Creates the users and directories that the other pods need.
step_setup() {
  become_admin
  until quarry stat / >/dev/null; do sleep 2; done
  mkdir authority
  echo yes >authority/founded
  apply authority
  add_user dataserver --uid 2000000001
  add_user gateway --uid 2000000002 --gateway
  add_user csi --uid 2000000003
  quarry mkdir -p -m 1777 /buckets
  quarry mkdir -p -m 700 /kubernetes
  quarry user superuser csi /kubernetes
}

step_metaserver() {
  become_admin
  [ -e /data/identity.pem ] || issue --metaserver $((${POD##*-} + 1)) --out /data/identity.pem
  chmod 600 /data/identity.pem
  # Without the seed, a metaserver that has lost its volume cannot start an empty cluster.
  if ! [ -e /secret/founded ]; then
    adopt seed.toml
    set -- --seed /data/seed.toml
  fi
  exec quarry metaserver run --identity /data/identity.pem --authority /data/authority.pem --dir /data/state \
    --listen '[::]:7410' --advertise "$POD.$DOMAIN:7410" --metaservers "$METASERVERS" \
    --metrics-listen '[::]:9400' --dashboard-listen '[::]:7443' "$@"
}

step_dataserver() {
  identity=$((${POD##*-} + 1)).pem
  adopt "$identity"
  adopt client.toml
  rm -f redundant
  if [ "$REPLACE_DISK" = yes ]; then
    mkdir -p /data/disk
    [ -n "$(ls /data/disk)" ] || set -- --replace-disk /data/disk
  fi
  exec quarry dataserver run --identity "/data/$identity" --disk /data/disk --listen '[::]:7420' \
    --advertise "$(address "$POD_IP" 7420)" --metaservers "$METASERVERS" --metrics-listen '[::]:9400' "$@"
}

# A dataserver is not ready before it has seen all data redundant, so a rolling update or a drain waits for repair.
step_ready() {
  wget -q -O /dev/null http://127.0.0.1:9400/readyz
  [ ! -e redundant ] || return 0
  # The first answer may predate the server's return.
  if ! { is_redundant && sleep 2 && is_redundant; }; then fail "waiting until all data has its replicas"; fi
  touch redundant
}

# Runs a quarry command once the cluster knows its user and the directory $1.
step_client() {
  adopt client.toml
  until quarry ls -d "$1/." >/dev/null; do sleep 2; done
  shift
  exec quarry "$@"
}

cd /tmp
trap 'exit 1' TERM
step=$1
shift
"step_$step" "$@"
