#!/usr/bin/env bash
# The compiler of the workspace's crates in scripts/quickstart.sh. That script uses the dev profile, so that the tests can
# reuse its dependencies. This gives Quarry's own crates the settings of a release, and optimizes those that serve requests.
units=1
case ${CARGO_PKG_NAME:-} in
  '') exec "$@" ;;
  quarry-admin | quarry-csi | quarry-dashboard | quarry-deploy) level=0 ;;
  quarry-bench | quarry-command | quarry-monitor) level=s ;;
  # Nothing else is left to compile beside this one.
  quarry-cli) level=s units=4 ;;
  *) level=3 ;;
esac
exec "$@" -C opt-level="$level" -C codegen-units=$units -C debug-assertions=off -C overflow-checks=on -C panic=abort
