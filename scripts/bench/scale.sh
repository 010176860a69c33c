#!/usr/bin/env bash
# Measures cost per operation, memory and start time as a metaserver grows to ten million files and a disk to a million
# small chunks. Run it as root on an idle machine.
#
#   scripts/bench/scale.sh QUARRY [--files LIST] [--chunks LIST]     --help lists all options
set -euo pipefail
exec "$(dirname "$0")/harness/run.sh" scale "$@"
