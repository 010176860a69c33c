# shellcheck shell=sh
# Part of kubernetes.sh: moves credentials from the pod's Secret to its volume. Where the two disagree, the volume wins.

# Prints the CA's certificate in Base64. It is the last one in an authority, an identity or a client file.
ca_of() {
  awk '/END CERT/ { on = 0 } on { text = text $0 } /BEGIN CERT/ { on = 1; text = "" } END { print text }' "$1" | tr -d ' \r'
}

ca_names() { ca_of "$1" | base64 -d | strings; }

cluster_of() { ca_names "$1" | sed -n 's|.*quarry://\([0-9a-f]\{32\}\).*|\1|p'; }

# Prints when 'quarry cert replace-ca' created the CA of a file, in nanoseconds, or 0 for the cluster's first CA.
generation_of() { ca_names "$1" | sed -n 's/.*\([0-9]\{19\}\)\.replaced.*/\1/p' | grep . || echo 0; }

# may_replace OWN OFFERED: whether the second file has the CA of the first, or a later one of the same cluster.
may_replace() {
  [ -e "$1" ] || return 0
  if ! [ -e "$2" ]; then
    problem="is missing"
  elif [ "$(cluster_of "$1")" != "$(cluster_of "$2")" ]; then
    problem="is not for the cluster on this volume"
  elif [ "$(ca_of "$1")" != "$(ca_of "$2")" ] && [ "$(generation_of "$2")" -le "$(generation_of "$1")" ]; then
    problem="has a CA that was replaced"
  else
    return 0
  fi
  warn "the Secret $problem, so $POD keeps its own credentials. $(secret_advice)"
  return 1
}

secret_advice() {
  case $POD in *-metaserver-[0-9]) holder=$POD ;; *) holder=${DOMAIN%%.*}-0 ;; esac
  echo "To repair the Secrets, run 'kubectl exec $holder -- kubernetes.sh secret | kubectl replace --force -f -'," \
    "upgrade or sync the release, and restart its controller and mounters."
}

# store SOURCE TARGET: copies a file atomically and durably, with mode 0600.
store() { (umask 077 && rm -f /data/new && cat "$1" >/data/new && sync /data/new && mv -f /data/new "$2" && sync /data); }

# Copies files of the Secret to where they can be renewed. A renewed copy stays until the Secret changes, or while
# the disk is full.
adopt() {
  for name; do
    if [ -e "/secret/$name" ] && ! { [ -e "/data/$name" ] && cmp -s "/secret/$name" "/data/$name.issued"; }; then
      for copy in "/data/$name" "/data/$name.issued"; do store "/secret/$name" "$copy" || break; done
    fi
  done
}

# The kubelet opens files to the pod's group, and an earlier pod may have had another uid.
make_private() {
  for file; do
    [ -e "$file" ] || fail "neither the Secret nor the volume has ${file##*/}: upgrade or sync the release"
    chmod 600 "$file" 2>/dev/null || store "$file" "$file"
  done
}

# Takes the CA in the file $1, unless it is unusable or the volume's state needs another. A former key stays on the volume.
adopt_authority() {
  ! cmp -s "$1" /data/authority.pem || return 0
  [ ! -d /data/state ] || may_replace /data/authority.pem "$1" || return 1
  (umask 077 && cat "$1" >offered.pem) && quarry cert issue --authority offered.pem --metaserver 1 >/dev/null || return 1
  rm offered.pem
  if [ -e /data/authority.pem ]; then
    store /data/authority.pem "/data/authority-$(sha256sum /data/authority.pem | cut -c1-16).pem" || return 1
  fi
  [ -d /data/state ] || rm -f /data/identity.pem
  store "$1" /data/authority.pem
}

issue() { quarry cert issue --authority /data/authority.pem "$@" >/dev/null; }

# Prints the metaservers. After a restore, their ids no longer follow from the names of their pods.
members() { cat /data/members 2>/dev/null || echo "$METASERVERS"; }

become_admin() {
  if adopt_authority /secret/authority.pem; then adopt members; fi
  make_private /data/authority.pem
  rm -f /tmp/admin.toml
  issue --user admin --metaservers "$(members)" --out /tmp/admin.toml
  [ -L "$QUARRY_CLUSTER" ] || ln -s /tmp/admin.toml "$QUARRY_CLUSTER"
}
