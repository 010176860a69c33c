#!/usr/bin/env bash
# Builds the binary for production with the profile 'dist', which adds link-time optimization, and prints its path.
# RocksDB is compiled from the source that Cargo.lock pins, and that optimization does not cover it.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

if [ $# -gt 0 ]; then
  echo "usage: $0" >&2
  exit 2
fi
export QUARRY_ROCKSDB=source
quarry_build_setup
scripts/at-fixed-path.sh cargo build --locked --profile dist -p quarry-cli >&2
echo "$CARGO_TARGET_DIR/dist/quarry"
