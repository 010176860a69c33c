#!/usr/bin/env bash
# Installs what the tests of the Python package and the whole-system test need, once per machine, and prints the path
# of the interpreter.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

packages=('fsspec==2027.1.0' 'pytest~=9.2.0' 'pandas~=3.1.2' 'pyarrow~=27.0.0' 'dask[dataframe]==2027.1.0' 'duckdb~=2.0.1'
  'boto3==1.45.15' 'hdfs-native==0.14.7')
tools=$quarry_cache/python-tools

mkdir -p "$quarry_cache"
exec 9>"$tools.lock"
flock 9
if [ "$(cat "$tools/installed" 2>/dev/null)" != "${packages[*]}" ]; then
  echo "installing fsspec, pandas, pyarrow, Dask, DuckDB, boto3 and hdfs-native, once for this machine" >&2
  quarry_require python3
  rm -rf "$tools"
  python3 -m venv "$tools"
  "$tools/bin/pip" install --quiet --disable-pip-version-check "${packages[@]}" >&2
  echo "${packages[*]}" >"$tools/installed"
fi
echo "$tools/bin/python"
