#!/usr/bin/env bash
# Builds the binary for production with the profile 'dist', which adds link-time optimization, and prints its path.
#
#   scripts/build-dist.sh          one build
#   scripts/build-dist.sh --pgo    profile-guided: an instrumented build, a training run, and the final build
#
# The training run is scripts/bench-peers.sh on Quarry alone, so --pgo needs root. Each build compiles all Rust
# dependencies. RocksDB is the archive from scripts/rocksdb.sh, which neither optimization covers.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

build() { scripts/at-fixed-path.sh cargo build --locked --profile dist -p quarry-cli "$@" >&2; }

# Prints the path of an llvm-profdata that reads what this compiler's programs write.
profile_tool() {
  local bundled major
  bundled=$(rustc --print target-libdir)/../bin/llvm-profdata
  major=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
  if [ -x "$bundled" ]; then
    echo "$bundled"
  elif (quarry_install "llvm-$major" >&2) && command -v "llvm-profdata-$major"; then
    return
  else
    echo "build-dist: cannot install llvm-$major: run 'rustup component add llvm-tools'" >&2
    return 1
  fi
}

build_with_profile() {
  if [ "$(id -u)" != 0 ]; then
    echo "build-dist: the training run of --pgo needs root" >&2
    exit 2
  fi
  quarry_build_setup
  local tool host profile
  tool=$(profile_tool)
  host=$(rustc --print host-tuple)
  # With --target, the flags do not apply to build scripts and macros.
  local binary=$CARGO_TARGET_DIR/$host/dist/quarry work=$CARGO_TARGET_DIR/pgo
  rm -rf "$work"
  mkdir -p "$work"

  RUSTFLAGS="${RUSTFLAGS-} -Cprofile-generate=$work/raw" build --target "$host"
  # With %m, all processes add their counts to one file.
  LLVM_PROFILE_FILE=$work/raw/%m.profraw scripts/bench-peers.sh "$binary" --systems quarry >&2
  "$tool" merge --output "$work/merged" "$work/raw"
  # Cargo rebuilds when the flags change, so the name has to depend on the contents.
  profile=$work/$(sha256sum <"$work/merged" | cut -c1-16).profdata
  mv "$work/merged" "$profile"
  RUSTFLAGS="${RUSTFLAGS-} -Cprofile-use=$profile" build --target "$host"
  echo "$binary"
}

case $* in
  '')
    build
    echo "$CARGO_TARGET_DIR/dist/quarry"
    ;;
  --pgo) build_with_profile ;;
  *)
    sed -n '2,/^set /s/^# \?//p' "$0" >&2
    exit 2
    ;;
esac
