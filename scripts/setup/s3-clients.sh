#!/usr/bin/env bash
# Installs the clients that test the S3 gateway, once per machine, and prints the directory of their programs.
#
#   scripts/setup/s3-clients.sh         boto3 and pytest
#   scripts/setup/s3-clients.sh --all   also the other programs and libraries that are listed below
#
# It needs no network afterwards.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

python_basics=('boto3[crt]==1.45.15' 'pytest==9.2.0')
python_tools=('polars==2.2.0' 'deltalake==1.8.0' 's3cmd==2.4.0' 'django==6.1.4' 'django-storages==1.14.6')
# DuckDB would download its S3 support at run time. conda-forge has it as a package.
programs=(awscli=2.36.47 rclone=1.73.3 duckdb-cli=1.5.1 duckdb-extension-httpfs=1.5.1 minio-client=2025.08.13.08.35.41)
javascript=(@aws-sdk/{client-s3,lib-storage,s3-presigned-post,s3-request-presigner}@3.1197.0)

if [ $# -gt 1 ] || [ "${1---all}" != --all ]; then
  echo "usage: $0 [--all]" >&2
  exit 2
fi
root=$quarry_cache/s3-clients
mkdir -p "$root"
exec 9>"$root/lock"
flock 9

# once FUNCTION PACKAGE...: calls the function, unless an earlier call has installed these packages.
once() {
  [ "$(cat "$root/$1.done" 2>/dev/null)" != "$*" ] || return 0
  echo "installing ${*:2}, once for this machine" >&2
  "$@" >&2
  echo "$*" >"$root/$1.done"
}

pip_install() { "$root/bin/python3" -m pip install --quiet --disable-pip-version-check "$@"; }

install_basics() {
  quarry_require python3
  python3 -m venv "$root"
  pip_install "$@"
}

install_programs() {
  if ! command -v micromamba >/dev/null; then
    echo "the AWS CLI, rclone and DuckDB come from conda-forge: install micromamba"
    exit 1
  fi
  rm -rf "$root/conda"
  micromamba create -q -y -p "$root/conda" -c conda-forge "$@"
  rm -f "$root"/bin/{aws,rclone,mc,duckdb}
  ln -s "$root"/conda/bin/{aws,rclone,mc} "$root/bin"
  # conda-forge builds the extension itself, so it lacks the signature of DuckDB's makers.
  printf '#!/bin/bash\nexec %q -unsigned "$@"\n' "$root/conda/bin/duckdb" >"$root/bin/duckdb"
  chmod +x "$root/bin/duckdb"
}

install_javascript() {
  quarry_require node
  npm install --prefix "$root" --ignore-scripts --no-audit --no-fund --loglevel=error "$@"
}

# Hadoop's S3A connector, with the AWS SDK that it depends on. The argument only identifies the version.
install_s3a() {
  quarry_require mvn
  rm -rf "$root/s3a"
  mvn --batch-mode --quiet --file tests/s3/pom.xml -DoutputDirectory="$root/s3a" \
    org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies
}

once install_basics "${python_basics[@]}"
if [ $# = 1 ]; then
  quarry_install jq openssl >&2
  once pip_install "${python_tools[@]}"
  once install_programs "${programs[@]}"
  once install_javascript "${javascript[@]}"
  once install_s3a "$(cksum tests/s3/pom.xml)"
fi
echo "$root/bin"
