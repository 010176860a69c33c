#!/usr/bin/env bash
# Installs or builds what a group of tests needs. Nextest calls it for the selected tests: see .config/nextest.toml.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

case ${1:-} in
  # Packet filters, loop file systems that lose power, skewed clocks, and tools that run on a mount.
  system)
    quarry_install iproute2 nftables xfsprogs btrfs-progs e2fsprogs util-linux procps faketime acl attr libcap2-bin fuse3 \
      util-linux-extra exfatprogs exfat-fuse tzdata curl openssl python3
    quarry_require gcc
    ;;
  # --workspace selects the features of the dependencies that the tests need.
  binary) cargo build --locked --workspace --bin quarry ;;
  # Also the scale rig and the Python module.
  workspace) cargo build --locked --workspace ;;
  nbd) quarry_install qemu-utils libnbd-bin fio ;;
  kerberos) quarry_install krb5-kdc krb5-admin-server krb5-user tcpdump ;;
  guest) quarry_install user-mode-linux kmod busybox-static ;;
  *) echo "usage: $0 system | binary | workspace | nbd | kerberos | guest" >&2 && exit 2 ;;
esac
