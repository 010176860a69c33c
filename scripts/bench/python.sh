#!/usr/bin/env bash
# Installs the Python package with pip, as a user does, and measures its large reads beside those of the Rust library on
# a development cluster. Run it on an idle machine. It needs three times the file's size on the disk.
#
#   scripts/bench/python.sh QUARRY [DIR] [MIB] [ROUNDS]
#
#   QUARRY  the binary, built for release
#   DIR     where the cluster goes (default: /var/tmp)
#   MIB     the size of the file, in MiB (default: 1024)
#   ROUNDS  how often each way of reading is measured (default: 5)
set -euo pipefail
quarry=$(realpath "${1:?usage: $0 QUARRY [DIR] [MIB] [ROUNDS]}")
parent=$(realpath "${2:-/var/tmp}")
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh
quarry_install gcc
quarry_require python3
quarry_rust

scratch=$(mktemp -d "$parent/quarry-python.XXXXXX")
finish() {
  "$quarry" dev stop --dir "$scratch/cluster" >/dev/null 2>&1 || true
  rm -rf "$scratch"
}
trap finish EXIT

python3 -m venv "$scratch/venv"
scripts/at-fixed-path.sh "$scratch/venv/bin/pip" install --quiet --disable-pip-version-check ./python

# The user's own configuration is neither read nor written.
export XDG_CONFIG_HOME=$scratch/xdg QUARRY_CLUSTER=$scratch/cluster/client.toml
"$quarry" dev --dir "$scratch/cluster" --processes --detach >/dev/null
head -c "${3:-1024}M" /dev/urandom | "$quarry" put - /file
"$scratch/venv/bin/python" -P scripts/bench/harness/python_reads.py "$quarry" /file "${4:-5}"
