#!/usr/bin/env bash
# Installs a system that Quarry is compared with, once per machine, and prints where it is.
#
#   scripts/bench/harness/install.sh hdfs | moosefs | seaweedfs | minio | postgresql | first-release
set -euo pipefail
scripts=$(cd "$(dirname "$0")/../.." && pwd)
# shellcheck source=scripts/env.sh
. "$scripts/env.sh"
cache=$quarry_cache/peers
mkdir -p "$cache"
exec 9>"$cache/lock"
flock 9

# The packages are only unpacked: installing them would add a user and services to this machine.
moosefs() {
  local root=$cache/moosefs package
  quarry_install libfuse3-3 zlib1g
  if ! [ -d "$root" ]; then
    echo "installing MooseFS, once for this machine" >&2
    rm -rf "$root.new"
    mkdir "$root.new"
    quarry_as_root apt-get update -qq >&2
    (cd "$root.new" && apt-get download -qq moosefs-master moosefs-chunkserver moosefs-client >&2)
    for package in "$root.new"/*.deb; do dpkg-deb --extract "$package" "$root.new"; done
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
  moosefs) moosefs ;;
  seaweedfs) from_conda seaweedfs 4.18 weed ;;
  minio) from_conda minio-server 2025.01.20 minio ;;
  postgresql) quarry_install postgresql ;;
  first-release) "$scripts/setup/release.sh" 0.1.0 --optimized ;;
  *)
    echo "usage: $0 hdfs | moosefs | seaweedfs | minio | postgresql | first-release" >&2
    exit 2
    ;;
esac
