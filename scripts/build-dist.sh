#!/usr/bin/env bash
# Builds the binary for production with the profile 'dist', which adds link-time optimization, and prints its path.
# RocksDB is compiled from the source that Cargo.lock pins, and that optimization does not cover it.
#
#   scripts/build-dist.sh [--arch ARCH]    as for scripts/package.sh
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

if [ $# = 2 ] && [ "$1" = --arch ]; then
  quarry_target "$2"
elif [ $# -gt 0 ]; then
  echo "usage: $0 [--arch ARCH]" >&2
  exit 2
fi
quarry_rust
quarry_has_target || rustup target add "$CARGO_BUILD_TARGET" >&2
export QUARRY_ROCKSDB=source
quarry_build_setup
scripts/at-fixed-path.sh cargo build --locked --profile dist -p quarry-cli >&2
echo "$CARGO_TARGET_DIR/${CARGO_BUILD_TARGET:+$CARGO_BUILD_TARGET/}dist/quarry"
