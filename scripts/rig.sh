#!/usr/bin/env bash
# Builds and runs the scale rig (docs/internals/rig.md) in a network namespace of its own.
#
#   scripts/rig.sh                                all scenarios at two sizes
#   scripts/rig.sh run --hosts 200 idle restart   some scenarios at one size
#   scripts/rig.sh calibrate                      hollow dataservers against real ones
#   scripts/rig.sh --help                         all subcommands
#
# QUARRY_BINARY and QUARRY_RIG name binaries to use instead of building them.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/env.sh
. scripts/env.sh
[ -n "${QUARRY_BINARY:-}" ] || quarry_build_release
[ -n "${QUARRY_RIG:-}" ] || scripts/at-fixed-path.sh cargo build --locked --workspace --bin quarry-rig

XDG_STATE_HOME=$(mktemp -d)
export XDG_STATE_HOME
trap 'rm -rf "$XDG_STATE_HOME"' EXIT
namespaces=(--net)
[ "$(id -u)" = 0 ] || namespaces+=(--map-root-user)
rig() {
  unshare "${namespaces[@]}" sh -c 'ip link set lo up && exec "$@"' sh \
    "${QUARRY_RIG:-$CARGO_TARGET_DIR/debug/quarry-rig}" --quarry "${QUARRY_BINARY:-$CARGO_TARGET_DIR/release/quarry}" "$@"
}

if [ $# = 0 ]; then
  rig run --hosts 50
  # Two cores cannot run both the most hosts and the most clients.
  rig run --hosts 500 --clients-per-host 1
  rig run --hosts 50 --clients-per-host 100 --active-one-in 50 --election-timeout-ms 1500 clients failover
else
  rig "$@"
fi
