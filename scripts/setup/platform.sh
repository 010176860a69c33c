#!/usr/bin/env bash
# Installs what the long tests in tests/platform need, once per machine: Kubernetes, Helm, csi-sanity, a guest kernel
# with NFS, Samba, and the tools for encrypted disks.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

# The packages must not start their servers on this machine.
policy=/usr/sbin/policy-rc.d
if ! [ -e $policy ]; then
  printf '#!/bin/sh\nexit 101\n' | quarry_as_root install /dev/stdin $policy
  trap 'quarry_as_root rm $policy' EXIT
fi
quarry_install containerd runc containernetworking-plugins buildah busybox-static etcd-server dnsmasq-base openssl \
  user-mode-linux kmod nfs-kernel-server samba samba-vfs-modules smbclient fscrypt cryptsetup-bin

root=$quarry_cache/platform
[ ! -x "$root/bin/csi-sanity" ] || exit 0
if ! command -v micromamba >/dev/null; then
  echo "Kubernetes and Helm come from conda-forge: install micromamba" >&2
  exit 1
fi
echo "installing Kubernetes, Helm and csi-sanity, once for this machine" >&2
packages=(kubernetes-{server,node,client}"=1.34.3" kubernetes-helm=4.2.0)
command -v go >/dev/null || packages+=(go-nocgo)
rm -rf "$root"
micromamba create -q -y -p "$root" -c conda-forge "${packages[@]}" >&2
PATH=$PATH:$root/bin CGO_ENABLED=0 GOBIN=$root/bin go install github.com/kubernetes-csi/csi-test/v5/cmd/csi-sanity@v5.6.0
