#!/usr/bin/env bash
# The C++ compiler of scripts/setup/rocksdb.sh: a unity build, as RocksDB's own `make unity.a`, in parts.
#
# Most of the time of each of its 340 files goes into the same headers and templates. So the object of the first file of each
# part has the whole part, and those of the others are empty. The crate calls this in its own folder, with the file last.
set -euo pipefail
part_len=16
read -ra compiler <<<"$QUARRY_CXX"
files() { grep -vx util/build_version.cc rocksdb_lib_sources.txt | sed -n 's|^.|rocksdb/&|p'; }
if ! [ -f rocksdb_lib_sources.txt ] || ! files | grep -xF -- "${!#}" >/dev/null; then
  exec "${compiler[@]}" "$@"
fi

# Features that Quarry never calls are left out. A call to one fails to link.
unused='/(tools|agg_merge|backup|blob_db|cassandra|option_change_migration|persistent_cache|secondary_index|simulator_cache)/'
unused+='|/transactions/(lock/|optimistic|pessimistic|transaction|write)|/utilities/(cache_dump|env_mirror|fault_injection|sorted_run)'
unused+='|/(db_impl_follower|experimental|external_table|fs_on_demand|repair|sst_file_dumper|sst_file_reader|transaction_test_util)\.cc'
# These are linked, but are not on the path of a read or write. The others get -O2, as in RocksDB's own release build.
cold='/(blob|cuckoo|options|plain|trace_replay|utilities)/'
if [[ ${!#} =~ $cold ]]; then level=-O1 select=-E; else level=-O2 select=-vE; fi
group() { files | grep -vE "$unused" | grep "$select" "$cold"; }

if number=$(group | grep -nxF -- "${!#}" | cut -d: -f1) && ((number % part_len == 1)); then
  group | sed -n "$number,+$((part_len - 1))s/.*/#include \"&\"/p"
fi | "${compiler[@]}" "${@:1:$#-1}" "${QUARRY_CXX_LEVEL:-$level}" -w -x c++ -
