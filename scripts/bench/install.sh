#!/usr/bin/env bash
# Installs a system that Quarry is compared with, once per machine, and prints where it is.
#
#   scripts/bench/install.sh hdfs | moosefs | seaweedfs | first-release
set -euo pipefail
scripts=$(cd "$(dirname "$0")/.." && pwd)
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

seaweedfs() {
  local version=4.18
  local root=$cache/seaweedfs-$version
  if ! [ -x "$root/bin/weed" ]; then
    if ! command -v micromamba >/dev/null; then
      command -v weed && return
      echo "SeaweedFS comes from conda-forge: install micromamba, or put 'weed' $version on PATH" >&2
      exit 1
    fi
    echo "installing SeaweedFS, once for this machine" >&2
    micromamba create -q -y -p "$root" -c conda-forge "seaweedfs=$version" >&2
  fi
  echo "$root/bin/weed"
}

case $* in
  hdfs)
    "$scripts/hadoop.sh" install >&2
    echo "$scripts/hadoop.sh"
    ;;
  moosefs) moosefs ;;
  seaweedfs) seaweedfs ;;
  first-release) "$scripts/first-release.sh" --optimized ;;
  *)
    echo "usage: $0 hdfs | moosefs | seaweedfs | first-release" >&2
    exit 2
    ;;
esac
