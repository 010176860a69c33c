#!/usr/bin/env bash
# Installs what the long tests in tests/platform need, once per machine: Kubernetes, Helm, csi-sanity, the CSI
# sidecars, NFS, Samba, and the tools for encrypted disks.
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
  nfs-kernel-server samba samba-vfs-modules smbclient fscrypt cryptsetup-bin

root=$quarry_cache/platform
export PATH=$PATH:$root/bin CGO_ENABLED=0 GOBIN=$root/bin
if ! [ -x "$root/bin/csi-sanity" ]; then
  if ! command -v micromamba >/dev/null; then
    echo "Kubernetes and Helm come from conda-forge: install micromamba" >&2
    exit 1
  fi
  echo "installing Kubernetes, Helm and csi-sanity, once for this machine" >&2
  rm -rf "$root"
  packages=(kubernetes-{server,node,client}"=1.34.3" kubernetes-helm=4.2.0)
  quarry_require go
  micromamba create -q -y -p "$root" -c conda-forge "${packages[@]}" >&2
  go install github.com/kubernetes-csi/csi-test/v5/cmd/csi-sanity@v5.6.0
fi

# The versions are those of the chart. 'go install MODULE' refuses these modules, because they replace dependencies.
for module in provisioner/v5@v5.3.0 resizer@v1.14.0; do
  program=csi-${module%%[/@]*}
  [ ! -x "$root/bin/$program" ] || continue
  echo "building $program, once for this machine" >&2
  module=github.com/kubernetes-csi/external-$module
  go mod download "$module"
  go -C "$(go env GOMODCACHE)/$module" install -mod=readonly -gcflags='all=-N -l -dwarf=false' -ldflags='-s -w' "./cmd/$program"
done
