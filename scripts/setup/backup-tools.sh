#!/usr/bin/env bash
# Installs what tests of backups need, once per machine and user: an S3 server (moto), and what scripts/restore-backup.py imports. Prints
# the folder of their programs.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/env.sh
tools=$quarry_cache/backup-tools
if ! [ -e "$tools/done" ]; then
  echo "installing moto, once for this machine" >&2
  quarry_require python3
  rm -rf "$tools"
  python3 -m venv "$tools"
  "$tools/bin/pip" install --quiet --disable-pip-version-check \
    'moto[s3,server]~=5.2.7' zstandard blake3 cryptography argon2-cffi >&2
  touch "$tools/done"
fi
echo "$tools/bin"
