#!/usr/bin/env bash
# The C++ compiler of scripts/setup/rocksdb.sh: a unity build, as RocksDB's own `make unity.a`, in parts.
#
# Most of the time of each of its 340 files goes into the same headers and templates. So the object of the first file of each
# part has the whole part, and those of the others are empty. The crate calls this in its own folder, with the file last.
set -euo pipefail
part_len=16
read -ra compiler <<<"$QUARRY_CXX"
files() { grep -vx util/build_version.cc rocksdb_lib_sources.txt | sed -n 's|^.|rocksdb/&|p'; }
if ! [ -f rocksdb_lib_sources.txt ] || ! number=$(files | grep -nxF -- "${!#}" | cut -d: -f1); then
  exec "${compiler[@]}" "$@"
fi
if ((number % part_len == 1)); then
  files | sed -n "$number,+$((part_len - 1))s/.*/#include \"&\"/p"
fi | "${compiler[@]}" "${@:1:$#-1}" -w -x c++ -
