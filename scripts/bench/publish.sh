#!/usr/bin/env bash
# Writes the tables of docs/reference/benchmarks.md and the README's chart.
#
#   scripts/bench/publish.sh FILE     FILE: the results of scripts/bench/peers.sh --json FILE
set -euo pipefail
exec "$(dirname "$0")/harness/run.sh" publish "$@"
