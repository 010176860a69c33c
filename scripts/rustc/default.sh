#!/usr/bin/env bash
# The compiler of the workspace's crates in scripts/at-fixed-path.sh. It makes two changes to the dev profile that Cargo
# cannot express.
[ -n "${CARGO_CRATE_NAME:-}" ] || exec "$@"
# Debug assertions are the default without optimization.
case " $* " in
  *" debug-assertions=on "*) ;;
  *" debug-assertions=off "* | *" opt-level="*) exec "$@" ;;
esac

# Test binaries are not optimized, which takes a quarter of the time. The simulation computes for longer than that saves.
if [[ " $* " == *" --test "* && $CARGO_CRATE_NAME != simulation ]]; then exec "$@" -C opt-level=0; fi

# The rest keeps our debug assertions, but not the checks of pointers that the standard library adds with them. Those
# make the code larger and slower, and the unit tests still have them.
exec "$@" -C debug-assertions=off -C overflow-checks=on --cfg debug_assertions -A explicit_builtin_cfgs_in_flags
