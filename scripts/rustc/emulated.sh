#!/usr/bin/env bash
# The compiler of the otherwise unoptimized build in scripts/test-arm64.sh. It optimizes the crates that handle every byte or
# packet. Without that, emulated servers miss their deadlines.
case ${CARGO_PKG_NAME:-} in
  blake3 | crc32fast | quinn | quinn-proto | reed-solomon-simd | xxhash-rust) set -- "$@" -C opt-level=2 ;;
esac
exec "$@"
