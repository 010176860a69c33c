# To be sourced: where builds go and which RocksDB they link.
#
# One target folder outside the checkout serves tools, tests and benchmarks of every clone on this
# machine (scripts/at-fixed-path.sh); RocksDB is installed once (scripts/setup/rocksdb.sh).
quarry_cache=${XDG_CACHE_HOME:-$HOME/.cache}/quarry
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$quarry_cache/target}
if [ -f "$HOME/.cargo/env" ]; then . "$HOME/.cargo/env"; fi
quarry_as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

# Debian packages that are missing among those named are installed.
quarry_install() {
  local missing=() package
  for package in "$@"; do
    dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || missing+=("$package")
  done
  [ ${#missing[@]} = 0 ] && return
  echo "installing ${missing[*]}" >&2
  quarry_as_root apt-get update -qq
  quarry_as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "${missing[@]}" >/dev/null
}

# Fails unless the program $1 has at least the version below, which is newer than Debian 12's.
quarry_require() {
  local -A minimums=([gcc]=16 [go]=1.27 [javac]=25 [mvn]=3.10 [node]=26 [python3]=3.15)
  local -A version_flags=([gcc]=-dumpfullversion [go]=version)
  local wanted=${minimums[$1]} found
  found=$("$1" "${version_flags[$1]:---version}" 2>/dev/null | grep -oE '[0-9]+(\.[0-9]+)*\.[0-9]+' | sed -n 1p) || true
  printf '%s\n' "$wanted" "${found:-0}" | sort --version-sort --check=quiet && return
  echo "$1 $wanted or newer is needed, and PATH has ${found:-none}" >&2
  return 1
}

# Rust of at least the version that Cargo.toml names.
quarry_rust() {
  local wanted found
  wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
  found=$(rustc --version 2>/dev/null | cut -d' ' -f2) || true
  if [ -n "$found" ] && [ "$(printf '%s\n' "$wanted" "${found%%-*}" | sort -V | head -1)" = "$wanted" ]; then
    return
  fi
  echo "Rust $wanted or newer is needed, ${found:-none} is here: running the official installer" >&2
  quarry_install curl ca-certificates
  curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile default
  . "$HOME/.cargo/env"
}

# Makes Cargo and these scripts build for the Debian architecture $1. If that is not this machine's, CARGO_BUILD_TARGET names
# it, and the array quarry_emulator is the command that runs its programs.
# shellcheck disable=SC2034
quarry_target() {
  local native target=aarch64-unknown-linux-gnu
  native=$(dpkg --print-architecture)
  quarry_emulator=()
  [ "$1" != "$native" ] || return 0
  [ "$native $1" = 'amd64 arm64' ] || { echo "cannot build for '$1' on $native: only for arm64 on amd64" >&2 && exit 2; }
  quarry_install g++-aarch64-linux-gnu qemu-user
  export CARGO_BUILD_TARGET=$target CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
  quarry_emulator=(qemu-aarch64 -L /usr/aarch64-linux-gnu)
}

# Whether Rust has the standard library for CARGO_BUILD_TARGET.
quarry_has_target() { [ -d "$(rustc --print target-libdir ${CARGO_BUILD_TARGET:+--target "$CARGO_BUILD_TARGET"})" ]; }

# Everything that a build needs.
quarry_build_setup() {
  quarry_install gcc g++ make libclang-dev git rsync ca-certificates tzdata
  quarry_rust
  ROCKSDB_LIB_DIR=$(scripts/setup/rocksdb.sh)
  export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
}

# Builds $CARGO_TARGET_DIR/release/quarry, without the Kubernetes driver.
quarry_build_release() {
  scripts/at-fixed-path.sh cargo build --locked --release -p quarry-cli --no-default-features --features cloud,hdfs,mount,nbd,s3,servers
}

# Prints the released versions.
quarry_releases() { cut -d' ' -f1 tests/fixtures/releases.txt; }

# Writes the rustdoc JSON of the libraries of the workspace in the current directory to the directory $1.
quarry_scripts=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
quarry_api_json() {
  rm -rf "$1" "$CARGO_TARGET_DIR"/doc/quarry*
  RUSTDOC=$quarry_scripts/gate/rustdoc-json.sh cargo doc --locked --workspace --no-deps --lib
  mkdir -p "$1"
  mv "$CARGO_TARGET_DIR"/doc/quarry_*.json "$1"
  rm -f "$1"/quarry_{tests,python}.json
}

# Installs a Cargo subcommand into the cache, once, and puts it on PATH: quarry_tool NAME VERSION.
# conda-forge's build takes seconds where micromamba is present; compiling takes minutes, even unoptimized.
quarry_tool() {
  local root=$quarry_cache/tools/$1-$2
  if ! [ -x "$root/bin/$1" ]; then
    echo "installing $1 $2, once for this machine" >&2
    if ! { command -v micromamba >/dev/null && micromamba create -q -y -p "$root" -c conda-forge "$1=$2" >&2; }; then
      env -u CARGO_TARGET_DIR CARGO_PROFILE_RELEASE_OPT_LEVEL=0 cargo install --locked --quiet --root "$root" --version "$2" "$1" >&2
    fi
  fi
  export PATH=$root/bin:$PATH
}
