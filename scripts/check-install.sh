#!/usr/bin/env bash
# Checks what Cargo alone makes of the last commit, outside the checkout and without the other scripts.
#
#   scripts/check-install.sh library   builds the first example of docs/connect/library.md with its git dependencies
#   scripts/check-install.sh binary    runs `cargo install`, checks the size, and stores a file; compiles RocksDB
#   scripts/check-install.sh           both of these, and runs the example
#   scripts/check-install.sh python    builds the Python wheel with pip, installs it and loads it through fsspec
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/env.sh
. scripts/env.sh
case $* in
  '' | library | binary | python) ;;
  *) sed -n '2,/^set /s/^# \?//p' scripts/check-install.sh >&2 && exit 2 ;;
esac

quarry_install gcc g++ make libclang-dev
quarry_rust
unset CARGO_TARGET_DIR ROCKSDB_LIB_DIR ROCKSDB_STATIC
repository=$PWD commit=$(git rev-parse HEAD) work=$(mktemp -d)
quarry=$work/root/bin/quarry
clean_up() {
  [ ! -d "$work/dev" ] || "$quarry" dev stop --dir "$work/dev"
  rm -rf "$work"
}
trap clean_up EXIT
cd "$work"

if [ "$*" = python ]; then
  quarry_require python3
  git clone --quiet "$repository" clone
  python3 -m venv venv
  venv/bin/pip wheel --no-deps ./clone/python
  venv/bin/pip install ./quarry_fs-*-cp315-abi3-*.whl
  ls venv/lib/*/site-packages/quarry/{py.typed,_native.pyi}
  venv/bin/python -c 'import fsspec; print(fsspec.filesystem("quarry"))'
  exit
fi

# Prints the first block of the library's page that is in the language $1.
block() { sed -n "/^\`\`\`$1/,/^\`\`\`\$/{/^\`\`\`\$/q;/^\`\`\`/!p}" "$repository/docs/connect/library.md"; }

if [ "$*" != binary ]; then
  mkdir -p example/src
  printf '[package]\nname = "example"\nedition = "2024"\n\n' >example/Cargo.toml
  block toml | sed "s|\"file:///path/to/quarry\"|\"file://$repository\", rev = \"$commit\"|" >>example/Cargo.toml
  block rust >example/src/main.rs
  cargo build --manifest-path example/Cargo.toml
  if grep -E 'name = "(rocksdb|openraft|axum)"' example/Cargo.lock; then
    echo "check-install: the library depends on a crate of the servers" >&2
    exit 1
  fi
fi

if [ "$*" != library ]; then
  start=$SECONDS
  cargo install --locked --git "file://$repository" --rev "$commit" --root root quarry-cli
  size=$(stat -c %s "$quarry")
  echo "cargo install took $((SECONDS - start)) s, and the binary has $size bytes"
  "$quarry" dev --dir dev --detach
  export QUARRY_CLUSTER=$work/dev/client.toml
  "$quarry" put "$quarry" /quarry
  "$quarry" cat /quarry | cmp - "$quarry"
  [ "$*" = binary ] || example/target/debug/example
  "$repository/scripts/package/check-binary.sh" "$quarry" --local
fi
