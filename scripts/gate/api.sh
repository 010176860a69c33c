#!/usr/bin/env bash
# Checks with cargo-semver-checks that the Rust libraries are a minor release after each earlier one.
# `scripts/test.sh --long api` runs this. It needs the git history.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh
[ "$PWD" -ef "$quarry_cache/source" ] || exec scripts/at-fixed-path.sh scripts/gate/api.sh

quarry_install python3 cmake
# The tool reads the rustdoc JSON of recent compilers only.
quarry_tool cargo-semver-checks 0.52.0
current=$CARGO_TARGET_DIR/api
quarry_api_json "$current"
status=0
for release in $(quarry_releases); do
  released=$(scripts/setup/release.sh "$release" --api)
  python3 scripts/gate/compare_api.py "$release" "$released" "$current" || status=1
done
exit $status
