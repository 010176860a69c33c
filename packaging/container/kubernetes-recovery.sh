# shellcheck shell=sh
# Part of kubernetes.sh: the steps that an operator runs in a metaserver's pod. docs/runbooks/kubernetes.md uses them.

# While the Secret has the key 'hold', a new pod starts its metaserver only after 'restore' or 'rejoin'.
wait_while_held() {
  rm -rf held
  [ -e /secret/hold ] && ! [ -e released ] || return 0
  become_admin
  warn "the metaserver is stopped, because the Secret has the key 'hold'"
  mkdir held
  echo ok >held/healthz
  httpd -f -p 9400 -h held &
  while [ -e /secret/hold ] && ! [ -e released ]; do sleep 1; done
  kill $!
  wait
  rm -r held
}

require_held() {
  [ -d held ] || fail "the metaserver of $POD is not stopped: add the key 'hold' to the Secret, and delete the pod"
  rm -rf /data/next
}

# Starts the metaserver whose files are in /data/next. The former files stay on the volume.
start_next() {
  former=$(mktemp -d "/data/former-$(date +%F)-XXXXXX")
  cp /data/authority.pem "$former"
  store /data/next/authority.pem /data/authority.pem
  for name in state identity.pem members; do
    [ ! -e /data/$name ] || mv /data/$name "$former"
    [ ! -e /data/next/$name ] || mv /data/next/$name /data
  done
  rm -r /data/next
  sync /data "$former"
  touch released
  echo "$POD is starting. Its former files are in $former."
}

# restore SOURCE [FLAG...]: makes this pod the cluster's only metaserver, with 'quarry metaserver restore'.
step_restore() {
  require_held
  quarry metaserver restore --authority /data/authority.pem --address "$POD.$DOMAIN:7410" --out /data/next "$@" >report
  # The rest of the report is about starting the metaserver by hand.
  sed '/^$/,$d' report
  [ -e /data/next/identity.pem ] || return 0
  id=$(quarry cert issue --authority /data/next/authority.pem --out /data/next/identity.pem --json | grep '"id"' | tr -cd 0-9)
  echo "$id=$POD.$DOMAIN:7410" >/data/next/members
  start_next
}

# Adds this pod to a restored cluster, as a new metaserver.
step_rejoin() {
  require_held
  known=$(current_members) || fail "the restored metaserver does not answer"
  # An interrupted attempt leaves an invitation.
  for id in $(echo "$known" | tr , '\n' | sed -n "s/=$POD\..*//p"); do quarry metaserver remove "$id" >/dev/null; done
  quarry metaserver add "$POD.$DOMAIN:7410" --out /data/next >/dev/null
  current_members >/data/next/members
  start_next
}

# Prints the Secret with the CA of this volume, or with the one in the file $1.
step_secret() {
  export RELEASE="${POD%-metaserver-*}"
  cd "$(mktemp -d)" || exit
  trap 'rm -r "$PWD"' EXIT
  mkdir authority
  cp "${1-/data/authority.pem}" authority/authority.pem
  echo yes >authority/founded
  echo "$METASERVERS" >authority/metaservers
  { current_members || members; } >authority/members
  rows server disk list | sort -n | tail -n 1 >authority/dataservers
  secret_of authority
}
