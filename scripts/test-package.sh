#!/usr/bin/env bash
# Builds the package and the tarball, checks them with lintian, and uses them on clean Debian machines. Needs root.
#
#   scripts/test-package.sh [--binary FILE]
#
# The machines are containers that boot systemd from a debootstrap root, which is created once and kept in the cache.
# They run the commands of docs/operate/deploying.md. scripts/package/walkthrough.sh has the checks.
set -euo pipefail
scripts=$(realpath "$(dirname "$0")")
# shellcheck source=scripts/env.sh
. "$scripts/env.sh"
# shellcheck source=scripts/package/machines.sh
. "$scripts/package/machines.sh"
if [ "$(id -u)" != 0 ]; then
  echo "test-package: containers need root" >&2
  exit 2
fi

quarry_install debootstrap lintian systemd-container iproute2 openssh-client procps
base=$quarry_cache/debian-root
mkdir -p "$quarry_cache"
(
  flock 9
  [ -d "$base" ] || make_base "$base"
) 9>"$base.lock"

packages=$(mktemp -d)
trap 'rm -rf "$packages"' EXIT
# The default compression takes longer than the rest of the test.
DPKG_DEB_COMPRESSOR_LEVEL=0 "$scripts/package.sh" "$@" --out "$packages"
lintian --allow-root --fail-on error,warning "$packages"/*.deb
unshare --mount --net "$scripts/package/walkthrough.sh" "$base" "$packages"
