#!/usr/bin/env bash
# Measures a mirror beside `put -r`, and beside rsync between mounts of the same two clusters. Run it as root.
#
#   scripts/bench/mirror.sh QUARRY [TREE]     default: /usr/include
#
# QUARRY_BENCH_DIR selects the directory for the clusters (default: /var/tmp).
set -euo pipefail
quarry=$(realpath "$1") tree=$(realpath "${2:-/usr/include}")
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh
quarry_install rsync time fuse3
scratch=$(mktemp -d "${QUARRY_BENCH_DIR:-/var/tmp}/quarry-mirror.XXXXXX")
cd "$scratch"
export XDG_CONFIG_HOME=$scratch QUARRY_CLUSTER=$scratch/standby/client.toml

remove_clusters() {
  for site in primary standby; do
    [ -e $site ] || continue
    "$quarry" umount $site.mount || true
    "$quarry" dev stop --dir $site >/dev/null || true
    rm -rf $site
  done
}
trap 'remove_clusters; rm -rf --one-file-system "$scratch"' EXIT

new_clusters() {
  remove_clusters
  for site in primary standby; do
    mkdir -p $site.mount
    "$quarry" dev --dir $site --detach --no-dashboard >/dev/null
    "$quarry" --cluster $site/client.toml mount $site.mount
  done
}

primary() { "$quarry" --cluster primary/client.toml "$@"; }
measure() { /usr/bin/time -f "$1: %e s, %M KiB" "${@:2}" >/dev/null; } 2>&1
mirror() { measure "$1, mirror" "$quarry" mirror run "/$2" "/${3:-$2}" --from primary/client.toml; }
both() {
  mirror "$@"
  measure "$1, rsync" rsync -aHAXS --delete "primary.mount/$2/" "standby.mount/$2-rsync/"
}

# Appends a line to 100 files.
change() {
  primary find "/$1" -type f | shuf -n 100 | while read -r file; do echo changed >>"primary.mount$file"; done
}

mkdir small large
cp -a "$tree" small/top
for number in 1 2 3 4; do head -c 128M /dev/urandom >large/$number; done
echo "$(find small -type f | wc -l) files, $(du -sm --apparent-size small | cut -f1) MiB"
for name in large small; do
  new_clusters
  primary put -r $name / 2>/dev/null
  for run in 1 2 3; do
    sync
    measure "first copy of $name files, put -r" "$quarry" put -r $name /$name-put-$run
    sync
    mirror "first copy of $name files" $name $name-$run
  done
  both "first copy of $name files" $name
done
change small
both "100 changes" small
primary mv /small/top /small/renamed
both "rename" small

new_clusters
primary mkdir /volumes
primary put large/1 /volumes/disk
primary truncate -s 10G /volumes/disk
both "first copy of a volume" volumes
dd if=/dev/urandom of=primary.mount/volumes/disk bs=4K seek=999 count=1 conv=notrunc status=none
both "4 KiB in a volume" volumes

for files in 10000 1000000; do
  primary bench fill /fill-$files --files $files --sample 1 >/dev/null
  mirror "first copy of $files empty files" fill-$files
done
for run in 1 2 3 4 5; do
  for files in 10000 1000000; do
    change fill-$files
    mirror "100 changes among $files" fill-$files
  done
done
