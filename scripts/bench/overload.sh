#!/usr/bin/env bash
# Measures how a cluster on this machine behaves beyond its capacity. Run it on an idle machine.
#
#   scripts/bench/overload.sh          goodput at ten times the load, and a modest client beside a greedy one (2 minutes)
#   scripts/bench/overload.sh moves    what a drain costs clients (1 minute)
#   scripts/bench/overload.sh users    a user beside another with 200 connections, and behind one gateway (1 minute)
#
# QUARRY_BENCH_DIR: where the cluster goes (default: /var/tmp). It writes for 15 seconds at the disk's full speed.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/env.sh
quarry_build_setup
quarry_build_release
scripts/at-fixed-path.sh cargo test --locked --release --workspace --test cluster -- \
  "overload::figures::${1:-overload}" --ignored --nocapture | sed -n 's/^figure | //p'
