#!/usr/bin/env bash
# Backups beside those of restic, of one tree in one run: the first, the second after 1 % of the files changed, a restore, and the room that
# both take. restic reads a mount of the same cluster, and the same tree on the local disk. As root, in a cluster of its own.
#
#   scripts/bench/backup.sh [TREE]     default: /usr/share and /usr/lib/ARCH-linux-gnu
#
# QUARRY_BENCH_DIR: where everything goes (default: /var/tmp).
# QUARRY_BINARY names the quarry to use instead of a release build.
set -euo pipefail
trees=("$@")
[ $# -gt 0 ] || trees=(/usr/share "/usr/lib/$(uname -m)-linux-gnu")
cd "$(dirname "$0")/../.."
. scripts/env.sh
quarry_build_setup
quarry_install restic
[ -n "${QUARRY_BINARY:-}" ] || quarry_build_release
quarry=${QUARRY_BINARY:-$CARGO_TARGET_DIR/release/quarry}

scratch=$(mktemp -d "${QUARRY_BENCH_DIR:-/var/tmp}/quarry-backup.XXXXXX")
export QUARRY_CLUSTER=$scratch/cluster/client.toml RESTIC_PASSWORD=x RESTIC_CACHE_DIR=$scratch/cache
end() {
  "$quarry" umount "$scratch/mount" 2>/dev/null || true
  "$quarry" dev stop --dir "$scratch/cluster" >/dev/null || true
  rm -rf "$scratch"
}
trap end EXIT
"$quarry" dev --dir "$scratch/cluster" --detach >/dev/null
mkdir "$scratch/tree" "$scratch/mount"
cp -a "${trees[@]}" "$scratch/tree/"
"$quarry" put -r "$scratch/tree" / 2>/dev/null
"$quarry" mount "$scratch/mount"
echo "$(find "$scratch/tree" -type f | wc -l) files, $(du -sm --apparent-size "$scratch/tree" | cut -f1) MiB"

export TIMEFORMAT='%1R s, %1U s of CPU'
# What it takes; both sides begin with what the other has read.
measure() {
  local what=$1
  shift
  printf '%-44s ' "$what"
  time "$@" >/dev/null 2>"$scratch/said" || { cat "$scratch/said" >&2; exit 1; }
}
all() {
  measure "$1: quarry" "$quarry" backup create /tree "$scratch/quarry"
  measure "$1: restic, of a mount" restic -q -r "$scratch/restic" backup "$scratch/mount/tree"
  measure "$1: restic, of the local disk" restic -q -r "$scratch/restic-local" backup "$scratch/tree"
}
# An encrypted one, as restic's are.
QUARRY_BACKUP_PASSWORD=x "$quarry" backup init --encrypt "$scratch/quarry"
export QUARRY_BACKUP_PASSWORD=x
restic -q -r "$scratch/restic" init
restic -q -r "$scratch/restic-local" init
all "first backup"
# Every hundredth file gets a line more.
(cd "$scratch/tree" && find . -type f | sort | awk 'NR % 100 == 0') >"$scratch/changed"
while read -r file; do
  echo changed | tee -a "$scratch/tree/$file" >>"$scratch/mount/tree/$file"
done <"$scratch/changed"
all "second, with 1 % of the files changed"
measure "restore: quarry" "$quarry" backup restore "$scratch/quarry" "$scratch/back"
measure "restore: restic" restic -q -r "$scratch/restic" restore latest --target "$scratch/back-restic"
diff -r --no-dereference "$scratch/tree" "$scratch/back"
for name in quarry restic; do
  echo "$name takes $(du -sm "$scratch/$name" | cut -f1) MiB"
done
