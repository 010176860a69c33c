#!/usr/bin/env bash
# The compiler of the workspace's crates in `scripts/simulate.sh --optimized`. It keeps our debug assertions, but not the
# checks that the standard library adds with them.
case ${CARGO_CRATE_NAME-} in
  '') ;;
  # The simulation does not run these.
  quarry_hdfs | quarry_tests | quarry_admin) set -- "$@" -C opt-level=0 ;;
  *) set -- "$@" -C opt-level=3 -C codegen-units=1 -C debug-assertions=off -C overflow-checks=on --cfg debug_assertions -A explicit_builtin_cfgs_in_flags ;;
esac
exec "$@"
