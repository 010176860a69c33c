#!/usr/bin/env bash
# Installs a system that Quarry is compared with, once per machine, and prints where it is.
#
#   scripts/bench/harness/install.sh cephfs | hdfs | moosefs | seaweedfs | minio | postgresql
set -euo pipefail
scripts=$(cd "$(dirname "$0")/../.." && pwd)
# shellcheck source=scripts/env.sh
. "$scripts/env.sh"
cache=$quarry_cache/peers
mkdir -p "$cache"
exec 9>"$cache/lock"
flock 9

# from_debian NAME PACKAGE...
# The packages are only unpacked: installing them would add a user and services to this machine.
from_debian() {
  local root=$cache/$1 package
  if ! [ -d "$root" ]; then
    echo "installing $1, once for this machine" >&2
    rm -rf "$root.new"
    mkdir "$root.new"
    quarry_as_root apt-get update -qq >&2
    (cd "$root.new" && apt-get download -qq "${@:2}" >&2)
    for package in "$root.new"/*.deb; do dpkg-deb --extract "$package" "$root.new"; done
    rm "$root.new"/*.deb
    mv "$root.new" "$root"
  fi
  echo "$root"
}

# from_conda PACKAGE VERSION PROGRAM
from_conda() {
  local root=$cache/$1-$2
  if ! [ -x "$root/bin/$3" ]; then
    if ! command -v micromamba >/dev/null; then
      command -v "$3" && return
      echo "$1 comes from conda-forge: install micromamba, or put '$3' $2 on PATH" >&2
      exit 1
    fi
    echo "installing $1, once for this machine" >&2
    micromamba create -q -y -p "$root" -c conda-forge "$1=$2" >&2
  fi
  echo "$root/bin/$3"
}

case $* in
  hdfs)
    "$scripts/hadoop.sh" install >&2
    echo "$scripts/hadoop.sh"
    ;;
  cephfs)
    quarry_install python3-{ceph-argparse,prettytable,rados} libaio1 libboost-{context,filesystem,program-options}1.74.0 \
      libfuse2 libgoogle-perftools4 libleveldb1d liblua5.3-0 libpmem1 libsnappy1v5 >&2
    from_debian cephfs ceph-{base,common,fuse,mds,mon,osd}
    ;;
  moosefs)
    quarry_install libfuse3-3 zlib1g >&2
    from_debian moosefs moosefs-{chunkserver,client,master}
    ;;
  # Version 4.18 can keep two cores busy while it is idle.
  seaweedfs) from_conda seaweedfs 4.09 weed ;;
  minio) from_conda minio-server 2025.01.20 minio ;;
  postgresql) quarry_install postgresql ;;
  *)
    echo "usage: $0 cephfs | hdfs | moosefs | seaweedfs | minio | postgresql" >&2
    exit 2
    ;;
esac
