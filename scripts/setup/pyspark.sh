#!/usr/bin/env bash
# Installs pyspark from PyPI, once per machine, and prints the directory to use as SPARK_HOME.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

version=4.3.0
root=$quarry_cache/pyspark-$version

if ! [ -d "$root" ]; then
  mkdir -p "$quarry_cache"
  exec 9>"$root.lock"
  flock 9
fi
if ! [ -d "$root" ]; then
  echo "installing pyspark $version, once for this machine" >&2
  quarry_require javac
  quarry_require python3
  # An interrupted download must not look like an installation.
  rm -rf "$root.partial"
  python3 -m pip install --quiet --disable-pip-version-check --no-compile --root-user-action ignore \
    --target "$root.partial" "pyspark==$version" >&2
  mv "$root.partial" "$root"
fi
echo "$root/pyspark"
