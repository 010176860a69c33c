#!/usr/bin/env bash
# Random calls on a mount and on a local disk, compared: long, or a run that failed once more.
#
#   scripts/model.sh                    seeds 1 to 200 of each kind
#   scripts/model.sh KIND [SEEDS]       one (mount), two (mounts that take turns), racing or killed (mounts), writeback
#                                       or shards; SEEDS: "7 100-200"
set -euo pipefail
cd "$(dirname "$0")/.."
declare -A tests=(
  [one]=a_mount_does_what_a_local_disk_does
  [two]=two_mounts_are_one_file_system
  [racing]=two_mounts_that_race_keep_nothing_old
  [writeback]=a_writeback_mount_does_what_a_local_disk_does
  [shards]=long::over_three_shards
  [killed]=a_killed_mount_loses_nothing_that_was_synced
)
kind=${1:-}
if [ -n "$kind" ] && [ -z "${tests[$kind]:-}" ]; then
  echo "model: '$kind' is none of: one, two, racing, killed, writeback, shards" >&2
  exit 2
fi
. scripts/env.sh
quarry_build_setup
quarry_install e2fsprogs util-linux
export QUARRY_MODEL_SEEDS=${2:-1-200}
scripts/test.sh --no-capture "mounts::model::${kind:+${tests[$kind]}}"
