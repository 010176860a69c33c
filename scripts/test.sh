#!/usr/bin/env bash
# Installs what is missing and runs the tests. Those of whole clusters need root.
#
#   scripts/test.sh                     unit tests, cluster tests, two short fault drills and the whole-system test
#   scripts/test.sh --full              also the other drills, upgrades from each release, more fuzzing, pjdfstest, fsx,
#                                       git, SQLite and tar on a mount, the Rust API, and the package
#   scripts/test.sh -p CRATE [FILTER]   the tests of one crate, such as -p quarry-common placement
#   scripts/test.sh FILTER              the tests whose names contain FILTER
#
# Arguments other than --full go to `cargo nextest run`. With a filter or a crate, tests of --full are selected too.
# .config/nextest.toml says which tests belong to --full and which run at the same time.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/env.sh
. scripts/env.sh
[ "$PWD" -ef "$quarry_cache/source" ] || exec scripts/at-fixed-path.sh scripts/test.sh "$@"

full=false one_crate=false needs_binary=false arguments=()
for argument in "$@"; do
  case $argument in
    --full) full=true; continue ;;
    -p | --package | --package=*) one_crate=true ;;
  esac
  [[ $argument != *quarry-tests ]] || needs_binary=true
  arguments+=("$argument")
done
profile=default
if $full || [ ${#arguments[@]} -gt 0 ]; then profile=full; fi
# quarry-features makes one crate's tests use the dependencies that were built for the workspace.
if $one_crate; then packages=(-p quarry-features); else packages=(--workspace) needs_binary=true; fi

# Network namespaces, packet filters, loop file systems that lose power, skewed clocks, and tools that run on a mount.
quarry_install iproute2 nftables xfsprogs btrfs-progs e2fsprogs util-linux procps faketime acl attr libcap2-bin rsync fuse3 \
  exfatprogs exfat-fuse tzdata curl
quarry_tool cargo-nextest 0.9.132
if $needs_binary; then
  # An S3 server, and a second implementation of restore.
  scripts/setup/backup-tools.sh >/dev/null
  # NBD clients.
  quarry_install qemu-utils libnbd-bin fio openssl
  scripts/hadoop.sh install
  # A KDC, and packet captures, for secured HDFS gateways.
  quarry_install krb5-kdc krb5-admin-server krb5-user tcpdump
  scripts/setup/s3-clients.sh >/dev/null
  scripts/setup/web-tools.sh --browser >/dev/null
  scripts/setup/prometheus.sh >/dev/null
  scripts/setup/python.sh >/dev/null
  # pjdfstest, fsx, Spark, and other HDFS and S3 clients, if their tests may be selected.
  if [ $profile = full ]; then
    scripts/setup/suites.sh >/dev/null
    scripts/hadoop.sh clients >/dev/null
    scripts/setup/pyspark.sh >/dev/null
    scripts/setup/s3-clients.sh --all >/dev/null
  fi
  # The binary, and the native module of the Python package.
  cargo build --locked --workspace
fi

if $full; then export QUARRY_FUZZ_INPUTS=${QUARRY_FUZZ_INPUTS:-1000000}; fi
export NEXTEST_PROFILE=$profile
runner="target.'cfg(target_os = \"linux\")'.runner = '$PWD/scripts/gate/isolate.sh'"
skips=$(scripts/gate/skips.sh)
skip_options=()
if [ -n "$skips" ]; then
  [[ " ${arguments[*]} " == *" -- "* ]] || skip_options=(--)
  while read -r name _; do skip_options+=(--skip "$name"); done <<<"$skips"
  trap 'printf "skipped on this machine:\n%s\n" "$skips" >&2' EXIT
fi
selection=(--locked --config "$runner" "${packages[@]}" "${arguments[@]}" "${skip_options[@]}")
if $needs_binary && [ $profile = full ]; then
  cargo nextest run --no-run "${selection[@]}"
  # Tests in modules named `long` may run earlier releases. Listing fails on an option that only `run` accepts.
  if ! selected=$(cargo nextest list "${selection[@]}" 2>/dev/null) || [[ $selected == *::long::* ]]; then
    for release in $(quarry_releases); do scripts/setup/release.sh "$release" >/dev/null; done
    scripts/setup/platform.sh
  fi
fi
cargo nextest run "${selection[@]}"
[ ${#arguments[@]} = 0 ] || exit 0
cargo test --locked --workspace --doc
if $full; then
  QUARRY_BINARY=$CARGO_TARGET_DIR/debug/quarry QUARRY_PROGRAMS=short scripts/programs.sh git sqlite tar
  scripts/gate/api.sh
  scripts/test-package.sh --binary "$CARGO_TARGET_DIR/debug/quarry"
fi
