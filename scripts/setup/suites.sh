#!/usr/bin/env bash
# Installs the suites of others that tests run on a mount, once per machine and user, and prints the folder of their programs.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/env.sh
suites=$quarry_cache/suites
for suite in pjdfstest@0.2.2 fsx@0.3.2; do
  # Cargo knows what is there, and in which version.
  if ! grep -qs "\"${suite/@/ } " "$suites/.crates.toml"; then
    echo "installing $suite, once for this machine" >&2
    cargo install --locked --quiet --root "$suites" --target-dir "$suites/build" "$suite" >&2
    rm -rf "$suites/build"
  fi
done
echo "$suites/bin"
