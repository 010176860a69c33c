#!/usr/bin/env bash
# The compiler of the workspace's crates in scripts/at-fixed-path.sh. It leaves the dev profile's test binaries unoptimized,
# which Cargo cannot do without also changing the libraries. That takes a quarter of the time.
if [[ " $* " == *" --test "* && " $* " == *" debug-assertions=on "* ]]; then
  case $CARGO_CRATE_NAME in
    # These compute for longer than it takes to optimize them.
    simulation) ;;
    *) set -- "$@" -C opt-level=0 ;;
  esac
fi
exec "$@"
