#!/usr/bin/env bash
# Uses the package and the tarball as an operator would. scripts/test-package.sh runs this in private namespaces:
#
#   scripts/package/walkthrough.sh DEBIAN_ROOT PACKAGE_DIR
#
# The commands in single quotes are expanded on the machines.
# shellcheck disable=SC2016
set -euo pipefail
base=$(realpath "$1") packages=$(realpath "$2")
cd "$(dirname "$0")/../.."
if [ /proc/$$/ns/net -ef /proc/$PPID/ns/net ] || [ /proc/$$/ns/mnt -ef /proc/$PPID/ns/mnt ]; then
  echo "walkthrough: needs private mount and network namespaces: use scripts/test-package.sh" >&2
  exit 2
fi
# shellcheck source=scripts/package/machines.sh
. scripts/package/machines.sh
# An overlay cannot keep its changes on another overlay, which /tmp may be.
work=$(mktemp -d "$base.XXXXXX")

finish() {
  local code=$? name
  if [ $code != 0 ]; then
    for name in "${!supervisor[@]}"; do on "$name" 'journalctl --no-pager -n 25 -u "quarry-*"' >&2 || true; done
  fi
  stop_machines
  rm -rf --one-file-system "$work"
  exit $code
}
trap finish EXIT
trap 'exit 130' INT TERM
step() { echo "== $* (at $SECONDS s)" >&2; }
admin() { on node1 "export QUARRY_CLUSTER=/root/mycluster/client.toml; $1"; }
main_pid() { on "$1" "systemctl show --property MainPID --value $2"; }
is_healthy() { admin 'quarry status --json >status; grep -q "\"healthy\": true" status'; }

# Fails unless a command on node1 fails with a message that contains $2.
refused() {
  local output
  if output=$(admin "$1" 2>&1) || [[ $output != *"$2"* ]]; then
    printf 'expected a failure with "%s" from: %s\n%s\n' "$2" "$1" "$output" >&2
    return 1
  fi
}

step "four clean machines boot"
create_machines node1 node2 node3 node4
for name in "${machines[@]}"; do boot "$name"; done
cp "$packages"/*.deb "$work/node1/root"
cp "$packages"/*.tar.gz "$work/node4/root"

step "the deployment page leads to a stored file and a dashboard in under ten commands"
commands=$(sed -n '/^```sh$/,/^```$/{/^```/!p}' docs/operate/deploying.md)
[ "$(wc -l <<<"$commands")" -lt 10 ]
on node1 "set -x; $commands" | tee "$work/output"
admin 'quarry cat /os-release | cmp - /etc/os-release'
link=$(tail -1 "$work/output")
admin "quarry dashboard --print-ca >ca.pem
  web() { curl --silent --show-error --fail --cacert ca.pem --cookie jar --cookie-jar jar \"\$@\"; }
  web '${link%%#*}' | grep -ci '<title>'
  web --header 'Content-Type: application/json' --data '{\"token\":\"${link#*#login=}\"}' '${link%%#*}api/login'"
eventually admin "curl -sS --fail --cacert ca.pem --cookie jar '${link%%#*}api/overview' | grep '\"has_leader\":true'"
eventually is_healthy

step "the units, manual pages and completions are valid"
on node2 'warnings=$(systemd-analyze verify /lib/systemd/system/quarry-*.service 2>&1); echo "$warnings"; [ -z "$warnings" ]
  for unit in /lib/systemd/system/quarry-*.service; do
    systemd-analyze security --offline=true --threshold=20 "$unit" | tail -1
  done
  man quarry-snapshot-create | grep -c SYNOPSIS
  . /usr/share/bash-completion/completions/quarry; complete -p quarry'

step "only the metaserver's user can read the key of the certificate authority"
on node2 'key=/var/lib/quarry/metaserver/authority.pem
  runuser -u quarry-metaserver -- test -r $key
  runuser -u quarry-dataserver -- test ! -r $key
  [ "$(ps -o user:32= -p "$(systemctl show --property MainPID --value quarry-metaserver)")" = quarry-metaserver ]'

step "deploying again or reinstalling the package restarts nothing, and another cluster is refused"
before=$(main_pid node1 quarry-dataserver)
admin 'quarry cluster deploy mycluster; dpkg -i quarry-fs_*.deb'
admin 'quarry cluster init other --server node1; quarry cluster init third --server node4'
refused 'quarry cluster deploy other' 'already holds metaserver 1'
refused 'quarry cluster deploy third' 'pass --package'
refused 'quarry cluster install mycluster/metaserver-1' 'has already been deployed'
[ "$(main_pid node1 quarry-dataserver)" = "$before" ]

step "a scheduled checkpoint and a scheduled backup run inside the metaserver's sandbox"
for name in node1 node2 node3; do
  admin "quarry backup init repository-$name; scp -qr repository-$name $name:/srv/backup"
  on "$name" 'mkdir /srv/checkpoints; chown -R quarry-metaserver: /srv/backup /srv/checkpoints'
done
admin 'quarry metaserver checkpoint /srv/checkpoints --every 1h
  quarry mkdir /projects; quarry put /etc/os-release /projects
  quarry schedule add /projects --every 1d --backup /srv/backup; quarry schedule run /projects'
on_any_server() { on node1 "$1" || on node2 "$1" || on node3 "$1"; }
on_any_server 'ls /var/lib/quarry/metaserver/checkpoints/*.checkpoint'
eventually on_any_server 'find /srv/checkpoints -type f ! -name ".*" | grep .'
eventually on_any_server 'quarry backup list /srv/backup | grep /projects'

step "a gateway runs as a service"
admin 'quarry user add hdfs-gateway --gateway --out gateway.toml
  install -D -m 600 -o quarry-hdfs-gateway gateway.toml /var/lib/quarry/hdfs-gateway/client.toml
  echo "GATEWAY_FLAGS=--listen 0.0.0.0:8020" | install -D -m 644 /dev/stdin /etc/quarry/hdfs-gateway.env
  systemctl enable --now quarry-hdfs-gateway'
eventually admin 'quarry gateway hdfs config | grep 192.0.2.1:8020'

step "a mirror runs as a service, and stops when it is promoted"
admin 'quarry dev --detach --dir primary --dataservers 1 --no-dashboard
  quarry --cluster primary/client.toml put /etc/os-release /home
  install -D -m 600 -o quarry-mirror primary/client.toml /var/lib/quarry/mirror/source.toml
  install -m 600 -o quarry-mirror mycluster/client.toml /var/lib/quarry/mirror
  printf "SOURCE_DIR=/home\nTARGET_DIR=/the copy\nEVERY=1s\n" >/etc/quarry/mirror-home.env
  systemctl start quarry-mirror@home'
eventually admin 'quarry mirror promote "/the copy"'
eventually admin 'systemctl is-failed quarry-mirror@home'
admin 'quarry cat "/the copy/os-release" | cmp - /etc/os-release; quarry dev stop --dir primary; systemctl reset-failed'

step "a machine with the tarball joins with a token"
token=$(admin 'quarry cluster join-token --role dataserver')
on node4 "tar -xf quarry-*.tar.gz -C /usr/local --strip-components=1 --no-overwrite-dir
  systemd-sysusers
  install -d -o quarry-dataserver -g quarry-dataserver /srv/quarry/disk-1
  printf 'QUARRY_JOIN=%s\nQUARRY_DISKS=/srv/quarry/disk-1\n' $token | install -D -m 600 /dev/stdin /etc/quarry/dataserver.env
  systemctl enable --now quarry-dataserver"
eventually admin 'quarry status | grep " up .* node4 "'

step "the sandbox does not hide that a disk is not mounted"
on node4 'install -d -o quarry-dataserver /srv/quarry/disk-2
  echo "/dev/absent /srv/quarry/disk-2 ext4 noauto 0 0" >>/etc/fstab
  echo QUARRY_DISKS=/srv/quarry/disk-1,/srv/quarry/disk-2 >/etc/quarry/dataserver.env
  systemctl restart quarry-dataserver'
eventually on node4 'journalctl -u quarry-dataserver | grep "disk-2 is not mounted"'
on node4 'rmdir /srv/quarry/disk-2; rm /etc/quarry/dataserver.env; systemctl restart quarry-dataserver'

step "a killed server restarts, with the settings of its environment file"
on node3 'echo QUARRY_METRICS_LISTEN=:9410 | install -D -m 600 /dev/stdin /etc/quarry/metaserver.env
  echo QUARRY_AUDIT_LOG=/var/log/quarry/audit.log >>/etc/quarry/metaserver.env
  systemctl kill --signal KILL quarry-metaserver'
eventually admin 'curl -sS --fail http://node3:9410/readyz'
eventually on node3 'test -f /var/log/quarry/audit.log'

step "the servers and a mount in /etc/fstab return after a reboot"
admin 'install -D -m 600 mycluster/client.toml /etc/quarry/client.toml
  echo "/etc/quarry/client.toml /mnt quarry _netdev,nosuid,nodev 0 0" >>/etc/fstab
  systemctl daemon-reload; mount /mnt; cp /usr/bin/bash /mnt/bash'
halt node1
boot node1
eventually on node1 'systemctl is-active quarry-metaserver quarry-dataserver; cmp /mnt/bash /usr/bin/bash'
on node1 'umount /mnt'
eventually is_healthy

step "a purge stops the services and keeps the data"
on node2 'apt-get purge -y -qq quarry-fs
  [ -z "$(pgrep --exact quarry)" ]
  [ -z "$(find /etc/systemd /lib/systemd /sbin/ -name "*quarry*")" ]
  [ "$(stat -c %U /srv/quarry/disk-1/identity)" = quarry-dataserver ]
  test -s /var/lib/quarry/metaserver/authority.pem'
admin 'quarry cat /os-release | cmp - /etc/os-release'
step passed
