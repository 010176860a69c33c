#!/usr/bin/env bash
# Tests the arm64 binary under QEMU's user-mode emulation. Needs root on an x86-64 machine.
#
#   scripts/test-arm64.sh [--binary FILE] [--native FILE]
#
#   --binary FILE   the arm64 binary (default: a build with the dev profile)
#   --native FILE   the x86-64 binary, used as a client (default: that of the other tests)
#
# Emulated servers store a tree for a client of each architecture, and open the stored cluster of every release.
# Commands that start the binary again, such as `quarry mount`, cannot run in this emulation.
# On a busy machine, the emulated servers miss their deadlines.
set -euo pipefail
usage() { sed -n '2,/^set /s/^# \?//p' "${BASH_SOURCE[0]}" >&2 && exit "$1"; }
fail() { echo "test-arm64: $*" >&2 && exit 1; }

binary='' native=''
while [ $# -gt 0 ]; do
  case $1 in
    --binary) binary=$(realpath -e -- "${2:?--binary needs a file}") ;;
    --native) native=$(realpath -e -- "${2:?--native needs a file}") ;;
    -h | --help) usage 0 ;;
    *) usage 2 ;;
  esac
  shift 2
done
[ "$(id -u) $(uname -m)" = '0 x86_64' ] || fail "this test needs root on an x86-64 machine"
cd "$(dirname "$0")/.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

# unpack DIRECTORY PACKAGE...: extracts Debian packages, once. Private lists leave this machine's architectures as they are.
unpack() (
  [ ! -d "$1" ] || exit 0
  rm -rf "$1.partial"
  mkdir -p "$1.partial/partial"
  cd "$1.partial"
  options=(-qq -o 'APT::Architectures=amd64,arm64' -o "Dir::State::Lists=$PWD" -o "Dir::Cache=$PWD")
  apt-get "${options[@]}" update
  apt-get "${options[@]}" download "${@:2}"
  for package in *.deb; do dpkg-deb --extract "$package" .; done
  mv "$1.partial" "$1"
)

# Prints the dependencies of the Debian package $1 whose names start with $2.
dependency() { apt-cache depends "$1" | grep -oP "Depends: \K$2.*"; }

# Selects Debian's Rust, which has the standard library for arm64. It may be older than the version that Cargo.toml names.
use_debian_rust() {
  local runtime root
  runtime=$(dependency libstd-rust-web-dev libstd-rust)
  root=$quarry_cache/tools/$runtime
  quarry_install "$(dependency "$runtime" libllvm)"
  unpack "$root" rustc-web "$runtime" libstd-rust-web-dev:{amd64,arm64}
  export RUSTC=$root/usr/bin/rustc LD_LIBRARY_PATH=$root/usr/lib/x86_64-linux-gnu
  echo "test-arm64: the installed Rust lacks $CARGO_BUILD_TARGET, so this uses Debian's $("$RUSTC" --version)" >&2
}

quarry_install curl faketime iproute2 jq python3
if [ -z "$native" ]; then
  scripts/at-fixed-path.sh scripts/setup/for-tests.sh binary
  native=$CARGO_TARGET_DIR/debug/quarry
fi
quarry_target arm64
if [ -z "$binary" ]; then
  quarry_rust
  quarry_has_target || use_debian_rust
  # The Rust code must be optimized: without that, emulated servers take longer to connect than their peers wait.
  QUARRY_ROCKSDB=unoptimized CARGO_INCREMENTAL=0 \
    scripts/at-fixed-path.sh cargo build --locked --ignore-rust-version -p quarry-cli
  binary=$CARGO_TARGET_DIR/$CARGO_BUILD_TARGET/debug/quarry
fi

# The fixtures need a clock that is set back.
faketime=$quarry_cache/tools/libfaketime-arm64
unpack "$faketime" libfaketime:arm64

# The namespaces provide the ports and the path that the fixtures name, and end all processes with the script.
exec timeout --foreground --verbose --signal KILL 1h unshare --mount --net --pid --kill-child --mount-proc scripts/package/emulated.sh \
  "$native" "$faketime/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1" "${quarry_emulator[@]}" "$binary"
