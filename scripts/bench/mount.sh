#!/usr/bin/env bash
# How fast a mount is, in one run beside what limits it: a file system in memory behind the same FUSE library, the client
# library without FUSE, and a directory of the local disk. By hand, as root, with nothing else running: it takes minutes.
#
#   scripts/bench/mount.sh [DIR]      # DIR: where everything goes, on the disk to compare with (default: /var/tmp)
#
# QUARRY_BENCH=small takes a hundredth of the files and a tenth of the bytes, to see that it runs.
set -euo pipefail
cd "$(dirname "$0")/../.."
place=$(realpath "${1:-/var/tmp}")
case ${QUARRY_BENCH:-full} in
  full) mib=1024 listed=100000 tracked=50000 seconds=10 ;;
  small) mib=100 listed=1000 tracked=500 seconds=1 ;;
  *) echo "bench-mount: QUARRY_BENCH is 'full' or 'small'" >&2; exit 2 ;;
esac
. scripts/env.sh
quarry_build_setup
quarry_install git fuse3 fio bsdextrautils
quarry_build_release
scripts/at-fixed-path.sh cargo build --locked --release -p quarry-cli -p quarry-mount --examples
quarry=$CARGO_TARGET_DIR/release/quarry
calls=$CARGO_TARGET_DIR/release/examples/calls

scratch=$(mktemp -d "$place/quarry-bench.XXXXXX")
export XDG_CONFIG_HOME=$scratch/xdg QUARRY_CLUSTER=$scratch/cluster/client.toml
export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_SYSTEM=/dev/null
finish() {
  for mount in memory mount; do
    mountpoint -q "$scratch/$mount" && umount -l "$scratch/$mount"
  done
  "$quarry" dev stop --dir "$scratch/cluster" >/dev/null || true
  rm -rf --one-file-system "$scratch"
}
trap finish EXIT
mkdir "$scratch"/{mount,memory,local}
"$quarry" dev --dir "$scratch/cluster" --detach >/dev/null
"$quarry" mount "$scratch/mount"
"$CARGO_TARGET_DIR/release/examples/in_memory" "$scratch/memory" >"$scratch/ready" &
until grep -q ready "$scratch/ready"; do sleep 0.1; done

echo "making what is copied" >&2
bytes=$scratch/bytes
head -c "${mib}M" /dev/urandom >"$bytes"
repository=$scratch/made/repository
mkdir -p "$repository"
(
  cd "$repository"
  git init -q
  # What begins in the background would be in the way.
  git config gc.auto 0
  for ((at = 0; at < tracked; at++)); do
    ((at % 100)) || mkdir -p "part/$((at / 100))"
    echo "file $at" >"part/$((at / 100))/$at.txt"
  done
  git add .
  git -c user.name=bench -c user.email=bench@localhost commit -qm all
  git gc -q
)
mkdir -p "$scratch/made/crate/src"
cat >"$scratch/made/crate/Cargo.toml" <<'TOML'
[package]
name = "small"
version = "0.1.0"
edition = "2024"
[dependencies]
anyhow = "1"
bytes = "1"
[workspace]
TOML
echo 'fn main() -> anyhow::Result<()> { println!("{}", bytes::Bytes::from_static(b"small").len()); Ok(()) }' \
  >"$scratch/made/crate/src/main.rs"
(cd "$scratch/made/crate" && cargo fetch --quiet)
tar -C "$scratch/made" -cf "$scratch/made.tar" repository crate

declare -A found
# Seconds that a command takes. A figure of one that failed is none: all ends.
took() {
  local begun
  begun=$(date +%s.%N)
  "$@" >/dev/null || { echo "bench-mount: '$*' failed" >&2; kill $$; }
  awk -v a="$begun" -v b="$(date +%s.%N)" 'BEGIN { printf "%.3f", b - a }'
}
# From seconds: MiB or files a second.
per_second() { awk -v n="$1" -v s="$2" 'BEGIN { printf "%.0f", n / s }'; }
# The pages of a file go, those of the servers' files stay.
forget() { dd if="$1" iflag=nocache count=0 status=none; }
status() { git -C "$1" status --short; }
build() { CARGO_TARGET_DIR=$1/target cargo build --offline --quiet --manifest-path "$1/Cargo.toml"; }

# Of a run of fio, a field of its terse output: 7 is KiB read a second, 48 the same written.
by_fio() {
  local field=$1
  shift
  fio --name=bench --minimal --fallocate=none "$@" | cut -d';' -f"$field" || { echo "bench-mount: fio $* failed" >&2; kill $$; }
}
# Into a buffer that does not begin with a page some processors copy at a fifth of their speed.
streamed() { echo $(($(by_fio "$@" --iomem_align=4096 --bs=1M --size="${mib}M" --invalidate=0) / 1024)); }
# The middle figure of five runs.
median() { for _ in 1 2 3 4 5; do echo "$("$@")"; done | sort -g | sed -n 3p; }
read_anew() { forget "$1" && streamed 7 --filename="$1" --rw=read; }
build_anew() { rm -rf "$1/target" && took build "$1"; }

set_found() { found[$1,$column]=$2; }

for column in mount memory local; do
  echo "measuring: $column" >&2
  dir=$scratch/$column
  file=$dir/stream
  set_found write "$(streamed 48 --filename="$file" --rw=write --end_fsync=1)"
  set_found read "$(median read_anew "$file")"
  set_found again "$(median streamed 7 --filename="$file" --rw=read)"
  # Of the local disk that would be no read from memory.
  [ $column = local ] || set_found direct "$(median streamed 7 --filename="$file" --rw=read --direct=1)"
  rm "$file"
  set_found make "$("$calls" make "$dir/listed" "$listed")"
  ls -l "$dir/listed" >/dev/null
  set_found ls "$(median took ls -l "$dir/listed")"
  set_found stat "$("$calls" stat "$dir/listed" "$seconds")"
  set_found lookup "$("$calls" lookup "$dir/listed" "$seconds")"
  set_found untar "$(took tar -C "$dir" -xf "$scratch/made.tar")"
  status "$dir/repository" # It learns the inodes.
  set_found git "$(median took status "$dir/repository")"
  set_found find "$(per_second "$tracked" "$(median took find "$dir/repository/part")")"
  set_found cargo "$(median build_anew "$dir/crate")"
  set_found sync "$("$calls" sync "$dir" "$seconds")"
done
echo "measuring: the library" >&2
found[write,library]=$(per_second "$mib" "$(took "$quarry" put "$bytes" /stream)")
found[read,library]=$(per_second "$mib" "$(median took "$quarry" cat /stream)")
found[direct,library]=${found[read,library]}
found[sync,library]=$("$calls" sync-library /synced "$seconds")
small=$scratch/made/small
mkdir "$small"
for ((at = 0; at < listed / 20; at++)); do head -c 4000 "$bytes" >"$small/$at"; done
"$quarry" put -r "$small" /small
found[small,mount]=$(per_second $((listed / 20)) "$(took tar -cf "$scratch/small.tar" -C "$scratch/mount" small)")
found[small,library]=$(per_second $((listed / 20)) "$(took "$quarry" get -r /small "$scratch/small")")
found[small,local]=$(per_second $((listed / 20)) "$(took tar -cf "$scratch/small.tar" -C "$scratch/made" small)")

# What is measured, its unit, the column that limits it, and the aim as a part of that, or a multiple for seconds.
{
  echo "|mount|memory|library|local|unit|aim|is"
  while IFS='|' read -r key what unit limit aim; do
    row="$what"
    for column in mount memory library local; do row+="|${found[$key,$column]:--}"; done
    ratio=$(awk -v a="${found[$key,mount]}" -v b="${found[$key,$limit]}" 'BEGIN { printf "%.2f", b ? a / b : 0 }')
    echo "$row|$unit|$aim $limit|$ratio"
  done <<'ROWS'
write|write a file, synced|MiB/s|library|>= 0.85
read|read it, from the servers' memory|MiB/s|library|>= 0.80
direct|the same with O_DIRECT|MiB/s|library|>= 0.80
again|read it again, from this machine's|MiB/s|memory|>= 0.90
stat|attributes of one file|/s|memory|>= 0.90
lookup|attributes of all files, in turns|/s|memory|>= 0.90
small|read files of 4 KB for the first time, one after the other|/s|library|
make|make files, 16 at a time|/s|local|
ls|ls -l of many|s|local|<= 2.00
untar|untar|s|local|<= 1.50
git|git status|s|local|<= 1.50
find|find, files|/s|memory|
cargo|cargo build|s|local|<= 1.50
sync|4 KiB at random, each synced|/s|library|>= 0.90
ROWS
} | column -t -s '|'
echo "$listed files in one directory, $tracked in the repository, $mib MiB; memory: a file system in memory behind the same FUSE library"
if [ "${QUARRY_BENCH:-full}" = full ]; then
  echo "find over a million files, and the most memory that the mount has taken:"
  scripts/at-fixed-path.sh cargo test --locked --release --workspace --quiet --test cluster -- mounts::memory:: --ignored --nocapture | sed -n 's/^figure | //p' | column -t -s '|'
fi
