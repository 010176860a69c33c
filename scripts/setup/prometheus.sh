#!/usr/bin/env bash
# Unpacks Debian's Prometheus and promtool, once per machine, and prints their directory. Installing the package would
# also start a service.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

root=$quarry_cache/prometheus

mkdir -p "$quarry_cache"
exec 9>"$root.lock"
flock 9
if ! [ -d "$root" ]; then
  echo "downloading Prometheus, once for this machine" >&2
  # An interrupted download must not look like an installation.
  rm -rf "$root.partial"
  mkdir "$root.partial"
  (
    cd "$root.partial"
    apt-get download -qq prometheus 2>/dev/null || { quarry_as_root apt-get update -qq && apt-get download -qq prometheus; }
    dpkg-deb --extract prometheus_*.deb .
    rm prometheus_*.deb
  ) >&2
  mv "$root.partial" "$root"
fi
echo "$root/usr/bin"
