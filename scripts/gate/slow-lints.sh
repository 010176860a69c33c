#!/usr/bin/env bash
# The checks that each analyse the workspace once more, and rarely fail. `scripts/test.sh --long api` runs them.
set -euo pipefail
cd "$(dirname "$0")/../.."
build() { scripts/at-fixed-path.sh cargo "$@"; }

build clippy --locked -p quarry-cli --no-default-features --features client -- -D warnings
RUSTDOCFLAGS="-D warnings" build doc --locked --workspace --no-deps
build test --locked --workspace --doc
