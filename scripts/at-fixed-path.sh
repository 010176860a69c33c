#!/usr/bin/env bash
# Runs a command in a copy of this checkout that has the same path for every clone:
#
#   scripts/at-fixed-path.sh cargo build --release -p quarry-cli
#
# Cargo decides what to rebuild from modification times, and the compiler's incremental cache depends on the path, so a
# fresh clone would rebuild the whole workspace. The copy is updated by checksum: a file that has not changed keeps its
# time. A lock keeps other clones out while the command runs. QUARRY_CHECKOUT tells the command where the checkout is.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/env.sh
. scripts/env.sh
source_copy=$quarry_cache/source
if [ "$PWD" -ef "$source_copy" ]; then exec "$@"; fi

quarry_build_setup
mkdir -p "$source_copy"
lock=$quarry_cache/source.lock
flock --nonblock "$lock" true || echo "waiting for another build or test run on this machine" >&2
export QUARRY_CHECKOUT=$PWD
# A wrapper also gives the workspace's artifacts names of their own. Without it, Cargo could mistake what it built directly
# in a checkout, into the same target directory, for a current build of the copy.
export RUSTC_WORKSPACE_WRAPPER=$source_copy/scripts/rustc/default.sh
cd "$source_copy"
# --close: a server that outlives the command must not keep the lock.
# shellcheck disable=SC2016
exec flock --close "$lock" bash -ec '
  rsync --recursive --links --perms --checksum --delete --exclude=/.git --exclude=/target "$QUARRY_CHECKOUT/" .
  exec "$@"' bash "$@"
