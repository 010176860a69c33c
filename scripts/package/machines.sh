# shellcheck shell=bash
# To be sourced: boots clean Debian machines in containers, on a network of their own.
#
# The caller runs as root in private mount and network namespaces, sets $work to an empty directory and $base to a root
# from make_base, and calls stop_machines before it exits.

machines=()
declare -A supervisor init
cgroups=()

# Creates a minimal Debian root with systemd and SSH in the directory $1, from this machine's own mirror.
make_base() {
  local mirror codename
  # shellcheck source=/dev/null
  codename=$(. /etc/os-release && echo "$VERSION_CODENAME")
  # shellcheck disable=SC2016
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' "Codename: $codename" | sed -n 1p)
  [ -n "$mirror" ] || { echo "apt knows no Debian mirror for $codename: run 'apt-get update'" >&2 && return 1; }
  rm -rf --one-file-system "$1.new"
  unshare --mount debootstrap --variant=minbase \
    --include=systemd,systemd-sysv,dbus,fuse3,man-db,curl,ca-certificates,iproute2,procps,openssh-server,openssh-client \
    "$codename" "$1.new" "$mirror" >&2
  # The machines have no network, so apt must not know of packages to download.
  rm -f "$1.new"/var/lib/apt/lists/*_* "$1.new"/var/cache/apt/archives/*.deb
  mv "$1.new" "$1"
}

# Runs a command until it succeeds, for at most two minutes.
eventually() {
  local deadline=$((SECONDS + 120))
  until "$@" >"${work:?}/attempt" 2>&1; do
    if ((SECONDS > deadline)); then
      echo "timed out: $*" >&2
      cat "$work/attempt" >&2
      return 1
    fi
    sleep 0.5
  done
}

# Runs a shell command as root on a machine: on MACHINE COMMAND.
on() {
  nsenter --target "${init[$1]}" --all --root --wd env --ignore-environment --chdir=/root HOME=/root LANG=C.UTF-8 \
    PATH=/usr/local/bin:/usr/sbin:/usr/bin bash -euo pipefail -c "$2"
}

# Creates the named machines. Each knows the others by name, and root can log in to all of them.
create_machines() {
  machines=("$@")
  mount -t tmpfs tmpfs /run
  ip link add switch type bridge
  ip link set switch up
  ssh-keygen -q -t ed25519 -N '' -f "${work:?}/key"
  local name root number=0
  echo '127.0.0.1 localhost' >"$work/hosts"
  for name; do echo "192.0.2.$((++number)) $name" >>"$work/hosts"; done
  number=0
  for name; do
    root=$work/$name
    mkdir "$root" "$root.upper" "$root.work"
    mount -t overlay overlay -o "lowerdir=${base:?},upperdir=$root.upper,workdir=$root.work" "$root"
    cp "$work/hosts" "$root/etc/hosts"
    echo "$name" >"$root/etc/hostname"
    : >"$root/etc/resolv.conf"
    printf '%032x\n' $((++number)) >"$root/etc/machine-id"
    install -D -m 600 "$work/key" "$root/root/.ssh/id_ed25519"
    cp "$work/key.pub" "$root/root/.ssh/authorized_keys"
    echo "* $(cat "$root/etc/ssh/ssh_host_ed25519_key.pub")" >"$root/root/.ssh/known_hosts"
    ip netns add "$name"
    ip link add "$name" type veth peer name eth0 netns "$name"
    ip link set "$name" master switch up
    ip -n "$name" address add "192.0.2.$number/24" dev eth0
    ip -n "$name" link set eth0 up
    ip -n "$name" link set lo up
  done
}

# Starts a machine's systemd, in a control group of its own.
boot() {
  local name=$1 hierarchy group groups=()
  for hierarchy in /sys/fs/cgroup/{.,systemd,unified}; do
    [ -f "$hierarchy/cgroup.procs" ] || continue
    group=$hierarchy/quarry-test-$$-$name
    [ -d "$group" ] || cgroups+=("$group")
    mkdir -p "$group"
    groups+=("$group")
  done
  (
    for group in "${groups[@]}"; do echo "$BASHPID" >"$group/cgroup.procs"; done
    exec systemd-nspawn --quiet --boot --directory="$work/$name" --machine="$name" --register=no --keep-unit \
      --network-namespace-path="/run/netns/$name" --resolv-conf=off --timezone=off --link-journal=no --console=pipe \
      --bind=/dev/fuse --rlimit="RLIMIT_NOFILE=1024:$(ulimit -Hn)"
  ) </dev/null >>"$work/$name.console" 2>&1 &
  supervisor[$name]=$!
  eventually has_booted "$name" || { cat "$work/$name.console" >&2 && return 1; }
}

has_booted() {
  init[$1]=$(pgrep --parent "${supervisor[$1]}" --exact systemd) &&
    on "$1" 'systemctl is-active multi-user.target'
}

# Shuts a machine down in order.
halt() {
  kill "${supervisor[$1]}"
  wait "${supervisor[$1]}"
  unset "supervisor[$1]"
}

stop_machines() {
  local name group
  for name in "${!supervisor[@]}"; do
    pkill -KILL --parent "${supervisor[$name]}" || true
    wait "${supervisor[$name]}" || true
  done
  for group in "${cgroups[@]}"; do eventually find "$group" -depth -type d -delete; done
  for name in "${machines[@]}"; do umount --lazy "$work/$name" || true; done
}
