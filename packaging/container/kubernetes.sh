#!/bin/sh
# The steps of the Helm chart's pods: kubernetes.sh STEP [ARGUMENT...]. The chart sets the variables in capitals, and
# mounts the pod's Secret at /secret. /data is a persistent volume for servers, and temporary for other pods.
set -eu

warn() { echo "quarry: $*" >&2; }

fail() {
  warn "$@"
  exit 1
}

# Ends a job without another attempt.
refuse() {
  warn "$@"
  exit 65
}

address() {
  case $1 in
    *:*) echo "[$1]:$2" ;;
    *) echo "$1:$2" ;;
  esac
}

for part in credentials api guards jobs recovery; do
  # shellcheck source=/dev/null
  . "/bin/kubernetes-$part.sh"
done

step_metaserver() {
  rm -f redundant
  wait_while_held
  become_admin
  if ! [ -e /data/identity.pem ]; then
    issue --metaserver "$(members | tr , '\n' | sed -n "s/=$POD\..*//p")" --out /data/identity.pem
  fi
  make_private /data/identity.pem
  [ "$(ca_of /data/identity.pem)" = "$(ca_of /data/authority.pem)" ] || issue --out /data/identity.pem
  # Without the seed, a metaserver that has lost its volume cannot start an empty cluster.
  if ! [ -e /secret/founded ] && [ -e /secret/seed.toml ] && cmp -s /secret/authority.pem /data/authority.pem; then
    adopt seed.toml
    set -- --seed /data/seed.toml
  fi
  exec quarry metaserver run --identity /data/identity.pem --authority /data/authority.pem --dir /data/state \
    --listen '[::]:7410' --advertise "$POD.$DOMAIN:7410" --metaservers "$(members)" \
    --metrics-listen '[::]:9400' --dashboard-listen '[::]:7443' "$@"
}

step_dataserver() {
  identity=$((${POD##*-} + 1)).pem
  if ! [ -e /data/disk/identity ] || may_replace /data/client.toml /secret/client.toml; then
    adopt "$identity" client.toml members
  fi
  make_private "/data/$identity" /data/client.toml
  rm -f redundant
  if [ "$REPLACE_DISK" = yes ]; then
    mkdir -p /data/disk
    [ -n "$(ls /data/disk)" ] || set -- --replace-disk /data/disk
  fi
  exec quarry dataserver run --identity "/data/$identity" --disk /data/disk --listen '[::]:7420' \
    --advertise "$(address "$POD_IP" 7420)" --metaservers "$(members)" --metrics-listen '[::]:9400' "$@"
}

# A server is not ready before it has seen its role redundant, so a rolling update or a drain waits for repair.
step_ready() {
  wget -q -O /dev/null http://127.0.0.1:9400/readyz
  [ ! -e redundant ] || return 0
  # The first answer may predate the server's return.
  "check_${1-dataserver}s"
  sleep 2
  "check_${1-dataserver}s"
  touch redundant
}

# Runs a quarry command.
step_run() {
  adopt client.toml
  make_private /data/client.toml
  # Kerberos keeps its replay cache in /var/tmp, which is not writable.
  export KRB5RCACHEDIR="${KRB5RCACHEDIR:-/tmp}"
  exec quarry "$@"
}

# Runs a quarry command once the cluster knows its user and the directory $1.
step_client() {
  until (step_run ls -d "$1/." >/dev/null); do sleep 2; done
  shift
  step_run "$@"
}

is_accepted() { timeout 5 quarry --cluster "$1" stat / >/dev/null; }

# A mount's session belongs to the key that opened it. So the mounters of a node share /data, and keep their client file
# until the cluster accepts only the Secret's.
step_mounter() {
  own=/data/client.toml
  (umask 077 && cat /secret/client.toml >offered.toml)
  if ! [ -e $own ] || [ "$(ca_of $own)" != "$(ca_of offered.toml)" ] ||
    { ! is_accepted $own && is_accepted offered.toml && ! is_accepted $own; }; then
    store offered.toml $own
  fi
  exec quarry csi mounter "$@"
}

cd /tmp
trap 'exit 1' TERM
step=step_${1-}
type "$step" >/dev/null || fail "unknown step '${1-}': the chart and the image must be of the same release"
shift
"$step" "$@"
