#!/usr/bin/env bash
# Installs the npm packages that lint and test the dashboard, once per machine, and prints their node_modules directory.
# With --browser, it also installs Chromium. Building and running Quarry needs none of this.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

quarry_require node
if [ "${1:-}" = --browser ]; then
  command -v "${QUARRY_CHROMIUM:-chromium}" >/dev/null || quarry_install chromium fonts-dejavu-core
fi

root=$quarry_cache/web-tools-$(sha256sum <tests/browser/package-lock.json | cut -c1-12)
if ! [ -d "$root" ]; then
  mkdir -p "$quarry_cache"
  exec 9>"$root.lock"
  flock 9
fi
if ! [ -d "$root" ]; then
  echo "installing the dashboard's linters and test driver, once for this machine" >&2
  # An interrupted download must not look like an installation.
  rm -rf "$root.partial"
  mkdir "$root.partial"
  cp tests/browser/package.json tests/browser/package-lock.json "$root.partial"
  (cd "$root.partial" && npm ci --include=dev --ignore-scripts --no-audit --no-fund --loglevel=error >&2)
  mv "$root.partial" "$root"
fi
echo "$root/node_modules"
