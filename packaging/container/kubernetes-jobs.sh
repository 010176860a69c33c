# shellcheck shell=sh
# Part of kubernetes.sh: the jobs that maintain the Secrets.

# The request fails if the Secret exists. Servers whose volumes belong to an earlier cluster ignore the new CA.
create_authority() {
  for host in $(metaserver_hosts); do set -- "$@" --metaserver "$host:7410"; done
  quarry cluster init new --admin admin --dataservers "$DATASERVERS" --replicas "$REPLICAS" "$@" >/dev/null
  cp new/metaserver-1/authority.pem new/metaserver-1/seed.toml authority
  echo "$METASERVERS" >authority/metaservers
  store_secret create authority
  cp authority/authority.pem /data
}

# Stores new certificates in the Secrets, for the pods that start from now on. Unless $1 is 'renew', this precedes an
# installation, an upgrade or a rollback, and first waits until that is safe.
step_credentials() {
  mkdir authority admin csi gateway dataserver
  if [ -e /secret/authority.pem ]; then
    [ "$(cat /secret/metaservers)" = "$METASERVERS" ] ||
      refuse "metaserver.count, clusterDomain and the namespace cannot change: the metaservers are $(cat /secret/metaservers)"
    become_admin
    until [ "${1-}" = renew ] || is_safe_to_apply; do
      warn "see 'quarry status', or set waitForRedundancy=false to accept an outage"
      sleep 5
    done
    if current_members >known; then cp known /data/members; fi
  elif [ "${1-}" = renew ] || [ -n "$(running_metaservers)" ]; then
    refuse "the Secret $RELEASE-authority is missing. $(secret_advice)"
  else
    create_authority
  fi
  [ "${1-}" = renew ] || echo "$DATASERVERS" >authority/dataservers
  members | tee authority/members >dataserver/members
  store_secret update authority
  for id in $(seq "$DATASERVERS"); do issue --dataserver "$id" --out "dataserver/$id.pem"; done
  for user in admin csi gateway dataserver; do
    issue --user $user --metaservers "$(members)" --out $user/client.toml
    store_secret replace $user
  done
  protect_claims
}

add_user() { quarry user show "$1" >/dev/null 2>&1 || quarry user add "$@" >/dev/null; }

# Creates the users and directories that the other pods need.
step_setup() {
  until become_admin && quarry stat / >/dev/null; do
    warn "waiting for the metaservers: see the first lines of their logs"
    sleep 2
  done
  mkdir authority
  echo yes >authority/founded
  store_secret update authority
  add_user dataserver --uid 2000000001
  add_user gateway --uid 2000000002 --gateway
  add_user csi --uid 2000000003
  quarry mkdir -p -m 1777 /buckets
  quarry mkdir -p -m 700 /kubernetes
  quarry user superuser csi /kubernetes
  protect_claims
}
