#!/usr/bin/env bash
# The gate: format, lints, licences, tests. It only reads; scripts/fix.sh rewrites.
# It runs the quick tier and the cluster tier, unless there are arguments, which go to scripts/test.sh.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/env.sh
. scripts/env.sh
quarry_build_setup
step() { echo "== $* (at $SECONDS s)" >&2; }

step format
cargo fmt --all --check
step "test hooks"
if git grep --untracked -n QUARRY_TEST_ -- '*.rs' ':!tests/' ':!common/src/runtime/test_hooks.rs'; then
  echo "read a test hook through quarry_common::test_hooks, which a release omits" >&2
  exit 1
fi
step "script lints"
scripts/gate/lint-scripts.sh
step lints
# The print macros panic if their output cannot be written. Use quarry_common::note! or writeln!.
# --all-targets omits the tests that need root.
for targets in --all-targets --test='*'; do
  scripts/at-fixed-path.sh cargo clippy --locked --workspace "$targets" -- -D warnings -D clippy::print_stderr -D clippy::print_stdout
done
step "licences, sources, duplicate versions"
quarry_tool cargo-deny 0.19.0
cargo deny --locked check bans licenses sources
# The advisory database is a download, so this check is skipped where it cannot be reached.
if ! cargo deny --locked check advisories 2>"$CARGO_TARGET_DIR/advisories.log"; then
  if grep -q "failed to fetch advisory database" "$CARGO_TARGET_DIR/advisories.log"; then
    echo "skipped: advisories (cannot reach their database)" >&2
  else
    cat "$CARGO_TARGET_DIR/advisories.log" >&2
    exit 1
  fi
fi
step tests
scripts/test.sh "$@"
if [ $# = 0 ]; then scripts/test.sh --cluster; fi
step passed
