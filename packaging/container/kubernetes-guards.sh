# shellcheck shell=sh
# Part of kubernetes.sh: decides from the cluster's state whether servers may be restarted or removed.

# rows 'KEY...' COMMAND...: prints these fields of each element of a command's JSON list. Fails without a leader.
rows() {
  keys=$1
  shift
  json=$(timeout 15 quarry "$@" --json) || return 1
  echo "$json" | tr -d '",' | awk -v keys="$keys" '
    /^    [a-z]/ { field[$1] = $2 }
    /^  }/ { n = split(keys, key); for (i = 1; i <= n; i++) printf "%s%s", field[key[i] ":"], (i < n ? " " : "\n") }'
}

# Prints the metaservers as the leader knows them.
current_members() { rows 'server address' metaserver status | tr ' ' = | paste -sd, | grep .; }

metaserver_hosts() { echo "$METASERVERS" | tr , '\n' | sed 's/.*=//; s/:.*//'; }

# Prints the pods in which a metaserver runs, with or without a quorum. A network policy may block the probe.
running_metaservers() {
  list pods 'app.kubernetes.io/component=metaserver' >names
  if grep -q '"ready": *true' reply; then cat names; fi
  for host in $(metaserver_hosts); do
    if timeout 3 wget -q -O /dev/null "http://$host:9400/healthz" 2>/dev/null; then echo "${host%%.*}"; fi
  done
}

check_metaservers() {
  voters=$(rows 'votes answers rebuilding address' metaserver status) || fail "waiting for a quorum of the metaservers"
  absent=$(echo "$voters" | awk '$1 == "true" && ($2 == "false" || $3 == "true") { print $4 }')
  # Only the metaserver itself reports on all its shards.
  for host in $(metaserver_hosts); do
    if timeout 2 wget -O /dev/null "http://$host:9400/readyz" 2>&1 | grep -q ' 503 '; then absent=$host; fi
  done
  [ -z "$absent" ] || fail "waiting until all metaservers vote: ${absent%%.*} does not"
}

check_dataservers() {
  if ! counts=$(quarry status --json | grep -o '"unclean": *[0-9]*') || echo "$counts" | grep -q '[1-9]'; then
    fail "waiting until all data has its replicas"
  fi
}

# may_restart ROLE TEMPLATE: reads the pods that serve. If all have the template already, the operation restarts none of
# them. So a degraded cluster can grow, and a failed upgrade can be rolled back.
may_restart() {
  { echo none && list pods "quarry/template=$2"; } >unchanged
  ! grep -qvxFf unchanged || [ "${WAIT_FOR_REDUNDANCY-}" = false ] || ("check_$1s")
}

check_feature_level() {
  levels=$(quarry upgrade status --json) || return 1
  level=$(echo "$levels" | sed -n 's/^  "feature_level": \([0-9]*\).*/\1/p')
  [ "$level" -le "${LEVEL_MAX:-$level}" ] ||
    refuse "the cluster was finalized at feature level $level, but this release supports only level $LEVEL_MAX"
}

# Whether the chart can be applied now. Ends the job if it never can.
is_safe_to_apply() {
  if ! disks=$(rows 'server up' disk list); then
    [ -e /secret/founded ] || return 0
    former=$(cat /secret/dataservers 2>/dev/null || sed -n 's/^dataservers = //p' /secret/seed.toml)
    [ "$DATASERVERS" -ge "${former:-0}" ] ||
      refuse "dataserver.count is too low: the cluster had $former dataservers, and can shrink only while it runs"
    running_metaservers >serving
    may_restart metaserver "${METASERVER_TEMPLATE-}" <serving
    return
  fi
  for id in $(echo "$disks" | cut -d' ' -f1); do
    [ "$id" -le "$DATASERVERS" ] || refuse "dataserver.count is too low for dataserver $id: run 'quarry dataserver remove $id --wait' first"
  done
  check_feature_level && answers=$(rows 'answers address' metaserver status) || return 1
  echo "$answers" | sed -n 's/^true \([^.]*\).*/\1/p' | may_restart metaserver "${METASERVER_TEMPLATE-}" || return 1
  echo "$disks" | awk -v prefix="$RELEASE-dataserver-" '$2 == "true" { print prefix ($1 - 1) }' |
    may_restart dataserver "${DATASERVER_TEMPLATE-}"
}
