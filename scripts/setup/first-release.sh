#!/usr/bin/env bash
# Builds release 0.1.0 from git history, once per machine and user, and prints the path of its binary.
#
#   scripts/setup/first-release.sh                unoptimized, for tests
#   scripts/setup/first-release.sh --optimized    with the release profile, as the baseline of benchmarks
#
# The build shares the workspace's target directory and profiles, so only the release's own crates are compiled.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

commit=f795b66f411c43928bea6e08df9339fe3901e9ef
case $* in
  '') profile=dev output=debug release=$quarry_cache/releases/0.1.0 ;;
  --optimized) profile=release output=release release=$quarry_cache/releases/optimized/0.1.0 ;;
  *)
    echo "usage: $0 [--optimized]" >&2
    exit 2
    ;;
esac
# The copy that scripts/at-fixed-path.sh makes has no history.
checkout=${QUARRY_CHECKOUT:-$PWD}

build() {
  if ! git -C "$checkout" cat-file -e "$commit^{commit}" 2>/dev/null; then
    echo "cannot build release 0.1.0: commit ${commit:0:7} is not in the history of $checkout." >&2
    echo "In a shallow clone, run 'git fetch --unshallow'. Without history, use a full clone." >&2
    exit 1
  fi
  echo "building release 0.1.0, once for this machine" >&2
  [ -n "${ROCKSDB_LIB_DIR:-}" ] || quarry_build_setup
  local source=$release/source manifest
  rm -rf "$source"
  mkdir "$source"
  git -C "$checkout" archive "$commit" | tar -xm -C "$source"

  # Cargo names an artifact after its package's version and relative path, and a binary after its target. These two
  # would replace the workspace's artifacts unless they are renamed.
  mv "$source"/third_party/fuser{,-of-0.1.0}
  sed -i 's|third_party/fuser|&-of-0.1.0|' "$source/Cargo.toml"
  sed -i 's|^name = "quarry"$|name = "quarry-first-release"|' "$source/cli/Cargo.toml"
  # The profiles are the last sections of the release's manifest.
  sed -i '/^\[profile.release\]$/,$d' "$source/Cargo.toml"
  {
    sed -n '/^\[profile.release\]$/,/^$/p' Cargo.toml
    sed -n '/^\[profile.dev\]$/,/^$/p' Cargo.toml
    echo '[profile.dev.package]'
    for manifest in "$source"/*/Cargo.toml; do
      echo "quarry-$(basename "$(dirname "$manifest")") = { opt-level = 0, incremental = false }"
    done
  } >>"$source/Cargo.toml"

  # --workspace selects the same features of the dependencies as scripts/test.sh does.
  (cd "$source" && cargo build --locked --profile "$profile" --workspace --bins >&2)
  install "$CARGO_TARGET_DIR/$output/quarry-first-release" "$release/quarry.new"
  mv "$release/quarry.new" "$release/quarry"
  rm -rf "$source"
}

mkdir -p "$release"
exec 9>"$release/lock"
flock 9
[ -x "$release/quarry" ] || build
echo "$release/quarry"
