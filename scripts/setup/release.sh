#!/usr/bin/env bash
# Builds a release of tests/fixtures/releases.txt from git history, once per machine and user, and prints the result's path.
#
#   scripts/setup/release.sh VERSION                its binary, unoptimized, for tests
#   scripts/setup/release.sh VERSION --optimized    its binary with its own release profile, as a baseline of benchmarks
#   scripts/setup/release.sh VERSION --api          a directory with the rustdoc JSON of its libraries
#
# The build shares the workspace's target directory, and so the dependencies that are compiled there.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh
usage() { echo "usage: $0 VERSION [--optimized | --api], with a version of tests/fixtures/releases.txt" >&2 && exit 2; }

version=${1:-}
commit=$(awk -v version="$version" '$1 == version { print $2 }' tests/fixtures/releases.txt)
[ -n "$commit" ] || usage
case ${*:2} in
  '') result=$quarry_cache/releases/$version/quarry build=(build_binary dev debug) ;;
  --optimized) result=$quarry_cache/releases/optimized/$version/quarry build=(build_binary release release) ;;
  --api) result=$quarry_cache/releases/$version/api-$(rustc --version | cut -d' ' -f2) build=(quarry_api_json "$result.new") ;;
  *) usage ;;
esac
source=$(dirname "$result")/source
binary=quarry-${version//./-}
# The copy that scripts/at-fixed-path.sh makes has no history.
checkout=${QUARRY_CHECKOUT:-$PWD}

extract() {
  if ! git -C "$checkout" cat-file -e "$commit^{commit}" 2>/dev/null; then
    echo "cannot build release $version: commit ${commit:0:7} is not in the history of $checkout." >&2
    echo "In a shallow clone, run 'git fetch --unshallow'. Without history, use a full clone." >&2
    exit 1
  fi
  rm -rf "$source"
  mkdir "$source"
  git -C "$checkout" archive "$commit" | tar -xm -C "$source"

  # Cargo names an artifact after its package's version and relative path, and a binary after its target. These two
  # would replace the workspace's artifacts unless they are renamed.
  mv "$source"/third_party/fuser{,"-of-$version"}
  sed -i "s|third_party/fuser|&-of-$version|" "$source/Cargo.toml"
  sed -i "s|^name = \"quarry\"$|name = \"$binary\"|" "$source/cli/Cargo.toml"
  # Cargo rebuilds the shared dependencies if their environment differs.
  cp -r .cargo "$source"
  # The dev profile is the end of a release's manifest.
  sed -i '/^\[profile.dev\]$/,$d' "$source/Cargo.toml"
  {
    sed -n '/^quarry-/d; /^\[profile.dev\]$/,$p' Cargo.toml
    sed -n 's/^name = "\(quarry-.*\)"$/\1 = { opt-level = 0, codegen-units = 16, incremental = false }/p' "$source/Cargo.lock"
  } >>"$source/Cargo.toml"
}

# build_binary PROFILE OUTPUT_DIRECTORY
build_binary() {
  # --workspace selects the same features of the dependencies as scripts/test.sh does. The release's other binaries would
  # replace those of the workspace.
  cargo build --locked --profile "$1" --workspace --bin "$binary"
  install "$CARGO_TARGET_DIR/$2/$binary" "$result.new"
}

mkdir -p "$(dirname "$result")"
exec 9>"$source.lock"
flock 9
if ! [ -e "$result" ]; then
  echo "building release $version, once for this machine" >&2
  [ -n "${ROCKSDB_LIB_DIR:-}" ] || quarry_build_setup
  extract
  (cd "$source" && "${build[@]}" >&2)
  mv "$result.new" "$result"
  rm -rf "$source"
fi
echo "$result"
