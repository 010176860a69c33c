#!/usr/bin/env bash
# Runs the same work on Quarry, CephFS, HDFS, MooseFS, SeaweedFS and MinIO, and prints results and ratios.
# Run it as root on an idle machine. docs/reference/benchmarks.md describes the method.
#
#   scripts/bench/peers.sh QUARRY [--sections LIST] [--systems LIST] [--size smoke]     --help lists all options
set -euo pipefail
exec "$(dirname "$0")/harness/run.sh" peers "$@"
