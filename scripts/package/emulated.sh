#!/usr/bin/env bash
# The checks of scripts/test-arm64.sh, which runs them in namespaces: emulated.sh NATIVE LIBFAKETIME EMULATOR... BINARY
set -Eeuo pipefail
[ $$ = 1 ] || { echo "run scripts/test-arm64.sh instead" >&2 && exit 2; }
native=$1 libfaketime=$2 checkout=$PWD
ip link set lo up
# The binaries are copied, because another build may replace them.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
install "$native" "$work/x86-64"
install "${!#}" "$work/binary"
printf '#!/bin/bash\nexec env -u LD_PRELOAD %s"$@"\n' "$(printf '%q ' "${@:3:$#-3}" "$work/binary")" | install /dev/stdin "$work/arm64"
mount -t tmpfs -o size=8G tmpfs /dev/shm
export QUARRY=$work/arm64 QUARRY_CLUSTER=/dev/shm/fixture/cluster/client.toml XDG_{CACHE,CONFIG,STATE}_HOME=/dev/shm/fixture/xdg
trap 'exit 130' INT TERM
trap 'tail --verbose --lines 10 "$work"/*.log >&2' ERR

# Starts a check, named $1, in an empty directory.
begin() {
  echo "== $1 (at $SECONDS s)" >&2
  cd /
  rm -rf /dev/shm/fixture
  mkdir /dev/shm/fixture
  cd /dev/shm/fixture
}

declare -A servers
start() {
  local config name
  for config in cluster/*server-*/*server.toml; do
    name=$(basename "${config%/*}")
    "$QUARRY" "${name%-*}" run --config "$config" >"$work/$name.log" 2>&1 &
    servers[$name]=$!
  done
  local deadline=$((SECONDS + 300))
  until [[ $("$QUARRY" --json status 2>&1 | tee "$work/status.log") == *'"healthy": true'* ]]; do
    ((SECONDS < deadline)) || { echo "the cluster did not become healthy" >&2 && return 1; }
    sleep 1
  done
}

# Stops the servers with the names given, and fails if one has crashed.
stop() {
  local name
  for name in "$@"; do kill "${servers[$name]}"; done
  for name in "$@"; do
    wait "${servers[$name]}"
    unset "servers[$name]"
  done
}

listing() { (cd "$1" && find . -printf '%p %y %m %T@ %l\n' | LC_ALL=C sort); }

# Compares the manifest with the cluster, as tests/tests/cluster/upgrades/contents.rs does: JSON may have new keys.
verify() {
  # curl signs its requests with the time, so it needs the servers' clock.
  LD_PRELOAD=/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1 \
    "$checkout/tests/fixtures/contents.sh" describe found >"$work/describe.log" 2>&1
  python3 - <<'END'
import json, pathlib

def compare(at, expected, found):
    if isinstance(expected, dict):
        for key in expected.keys() - {"atime"}:
            compare(f"{at}.{key}", expected[key], found[key])
    elif isinstance(expected, list) and len(expected) == len(found):
        for index, pair in enumerate(zip(expected, found)):
            compare(f"{at}[{index}]", *pair)
    else:
        assert expected == found, f"{at}: expected {expected}, found {found}"

files = list(pathlib.Path("manifest").iterdir())
assert len(files) >= 20, f"the manifest has only {len(files)} files"
for file in files:
    parse = json.loads if file.suffix == ".json" else bytes
    compare(file.name, parse(file.read_bytes()), parse(pathlib.Path("found", file.name).read_bytes()))
END
}

# The allocator refuses to start if the kernel's pages are larger than those it was built for.
begin 'pages of 4, 16 and 64 KiB'
for size in 4096 16384 65536; do QEMU_PAGESIZE=$size "$QUARRY" --version; done

begin 'a tree, written and read by both architectures'
# The tree is small and is sent file by file, because emulated servers that are busy miss their deadlines.
mkdir tree
cp -r "$checkout"/docs/{start,recover} tree
for size in 0 200 9000 1200000 5000000; do head -c $size /dev/urandom >"tree/random-$size"; done
echo odd >$'tree/odd \xff name'
ln -s random-200 tree/symlink
"$QUARRY" cluster init cluster --admin admin --metaserver 127.0.0.1:7410 --dataserver=127.0.0.1:742{1..3} >/dev/null
start
for writer in arm64 x86-64; do "$work/$writer" put --archive --jobs 1 tree "/$writer"; done
stop "${!servers[@]}"
start
for reader in arm64 x86-64; do
  for writer in arm64 x86-64; do
    "$work/$reader" get --archive --jobs 1 "/$writer" "$writer-to-$reader"
    diff --recursive --no-dereference tree "$writer-to-$reader"
    diff <(listing tree) <(listing "$writer-to-$reader")
  done
done
"$QUARRY" fsck --deep
stop "${!servers[@]}"

export FAKETIME FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_FORCE_MONOTONIC_FIX=0 NO_FAKE_STAT=1 QEMU_SET_ENV=LD_PRELOAD=$libfaketime
while read -r -u 3 release _; do
  begin "the fixture of $release"
  tar -xf "$checkout/tests/fixtures/$release.tar.gz"
  printf -v FAKETIME %+d $(($(<made-at) + 60 - EPOCHSECONDS))
  start
  verify
  "$QUARRY" fsck
  if [ -e manifest/more.sha256 ]; then
    # Without its two data fragments, the file is decoded from the parity that x86-64 computed.
    "$QUARRY" --json locate /more/cold/coded >located
    for fragment in 0 1; do
      stop "dataserver-$(jq ".extents[0].replicas[] | select(.fragment == $fragment).server" located)"
    done
    "$QUARRY" get /more/cold cold --recursive
    grep ' ./cold/coded$' manifest/more.sha256 | sha256sum --check --quiet
  fi
  stop "${!servers[@]}"
done 3<"$checkout/tests/fixtures/releases.txt"
echo "passed after $SECONDS s" >&2
