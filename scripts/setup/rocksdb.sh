#!/usr/bin/env bash
# Provides the version of RocksDB in Cargo.lock as an archive, once per machine and user, and prints its directory.
#
# It takes conda-forge's build where micromamba is present, and otherwise compiles the source of the crate librocksdb-sys.
# QUARRY_ROCKSDB=source always compiles. The crate itself would do that again for every profile and target directory.
# QUARRY_ROCKSDB=unoptimized compiles it faster, for a short test. For another CARGO_BUILD_TARGET it is always compiled.
#
# The crate links -lstdc++ and searches this directory first. So libstdc++.so here is a linker script that names the
# static C++ library, and whatever else the archive needs.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/env.sh
version=$(sed -n '/^name = "librocksdb-sys"$/{n;s/version = "\(.*\)"/\1/p}' Cargo.lock)
target=${CARGO_BUILD_TARGET:-}
tools=${target:+${target/-unknown/}-}
lib=$quarry_cache/rocksdb-$version${target:+-$target}
work=$quarry_cache/rocksdb-build
case ${QUARRY_ROCKSDB:-} in
  '') origins=(conda source) ;;
  source) origins=(source) ;;
  unoptimized) origins=(unoptimized source) ;;
  *) echo "invalid QUARRY_ROCKSDB '$QUARRY_ROCKSDB': expected 'source', 'unoptimized' or nothing" >&2; exit 2 ;;
esac

# This build needs a newer C++ library than Debian's, and three codecs that Quarry never selects.
from_conda() {
  [ -z "$target" ] && command -v micromamba >/dev/null || return 1
  echo "downloading RocksDB ${version#*+}, once for this machine" >&2
  local platform=64
  [ "$(uname -m)" = x86_64 ] || platform=$(uname -m)
  micromamba create -q -y -p "$work/conda" -c conda-forge --no-deps \
    "rocksdb=${version#*+}=*_default" "libstdcxx-devel_linux-$platform>=14" &&
    quarry_install libsnappy-dev &&
    cp "$work"/conda/lib/{librocksdb.a,gcc/*/*/libstdc++.a} "$work/lib" &&
    echo 'GROUP(-l:libsnappy.a -l:libstdc++.a AS_NEEDED(-l:libz.so.1 -l:libzstd.so.1 -lm))' >"$work/lib/libstdc++.so" &&
    echo 'void *rocksdb_options_create(void); int main(void) { return !rocksdb_options_create(); }' |
    cc -x c - -o "$work/probe" -L "$work/lib" -lrocksdb -lstdc++ -l:liblz4.so.1 &&
    "$work/probe"
}

from_source() {
  echo "compiling RocksDB ${version#*+}, once for this machine (five to ten minutes on two cores)" >&2
  # Without debug information: every test is linked with it, in a fraction of the time and the space.
  env -u ROCKSDB_LIB_DIR -u ROCKSDB_STATIC CARGO_PROFILE_RELEASE_DEBUG=false \
    QUARRY_CXX="${CXX:-${tools}g++}" CXX="$PWD/scripts/setup/rocksdb-c++.sh" \
    cargo build --locked --release -p librocksdb-sys --target-dir "$work/target" &&
    cp "$work/target/$target"/release/build/librocksdb-sys/*/out/librocksdb.a "$work/lib" &&
    "${tools}gcc" -std=gnu2x -O2 -fPIC -c scripts/setup/arc4random.c -o "$work/lib/arc4random.o" &&
    echo 'GROUP(-l:arc4random.o -l:libstdc++.a AS_NEEDED(-lm))' >"$work/lib/libstdc++.so"
}

from_unoptimized() { QUARRY_CXX_LEVEL=-O0 from_source; }

mkdir -p "$quarry_cache"
exec 9>"$quarry_cache/rocksdb.lock"
flock 9
for origin in "${origins[@]}"; do
  if [ -d "$lib-$origin" ]; then echo "$lib-$origin"; exit; fi
done
trap 'rm -rf "$work"' EXIT
for origin in "${origins[@]}"; do
  rm -rf "$work"
  mkdir -p "$work/lib"
  if "from_$origin" >&2; then
    mv "$work/lib" "$lib-$origin"
    echo "$lib-$origin"
    exit
  fi
done
exit 1
