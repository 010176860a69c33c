#!/usr/bin/env bash
# Installs what every benchmark in this directory needs, and runs one: run.sh MODULE [ARGUMENT...]
set -euo pipefail
scripts=$(cd "$(dirname "$0")/../.." && pwd)
# shellcheck source=scripts/env.sh
. "$scripts/env.sh"
quarry_require python3
quarry_install iproute2 fuse3 rsync git python3-venv
PYTHONPATH=$scripts/bench PYTHONDONTWRITEBYTECODE=1 exec python3 -m "harness.$1" "${@:2}"
