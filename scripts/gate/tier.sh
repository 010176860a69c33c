#!/usr/bin/env bash
# Prints the nextest filter of a tier of scripts/test.sh. Each test is in exactly one of quick, cluster and long.
set -euo pipefail

# The modules named `long`, the outside suites, the slowest scale and process tests, and the drills.
# Each guarantee of docs/internals/invariants.md keeps a test in the other tiers.
long='test(/::long::/) or binary(cluster) and (
  test(/^drills::/) or test(/^mounts::(suites::|large_directories_are_listed)/) or test(/^recovery::failover::every_change/)
  or test(/^cli::(trees::trees_come_back|dev_processes::files_stay_usable)/)
) or binary(thrasher) and not test(a_few_faults)'
# Hadoop, Kerberos and Kubernetes each keep one test in the gate.
long+=' or binary(cluster) and (
  test(/^hdfs::/) - test(/^hdfs::(scenarios::|secured::privacy_hides)/) or test(=platform::mounts_outlive_the_mounter)
)'
# The cluster tests that take the most CPU time, where a cheaper test of the same feature stays in the gate.
slow=(
  combined::shards::shards_do_not_change_the_results
  mounts::{a_continued_listing_revives,concurrent_reads_leave,new_names_are_visible,superseded_attributes}
  mounts::{containers_have_the_rights,permissions_are_enforced,trees_are_the_same}
  mounts::{linux_6_1::,locks::locks_protect_databases,scripted::every_attachment_follows}
  platform::{a_mirror_equals_its_source,the_disk_cache_suits}
  s3::{a_bucket_can_span_shards,copy_access::no_copy_has_a_reader}
  storage::{pools::one_replica_grows,reclaim::random_writes}
  transport::decoders::no_bytes_make
)
long+=" or binary(cluster) and test(/^($(IFS='|' && echo "${slow[*]}"))/)"
# Tests that need root or other programs.
cluster='binary(cluster) or binary(thrasher) or binary_id(quarry-tests)
  or package(quarry-dataserver) and test(/^disk::tests::(mounts|power)::|an_unmounted_directory_is_skipped/)
  or package(quarry-common) and test(once_a_full_socket_has_space)'

# The tests of any tier that read the manual. A new one has `manual` or `runbook` in its name.
manual='test(/manual|runbook|documented/) or package(quarry-monitor) or package(quarry-cli) and test(/^(examples|reference|versions)::/)
  or test(/attachments::/) or binary(cluster) and (
  test(/^(python|storage::retirement)::|^nbd::.*restart|^platform::.*(kubernetes_guards|nfs_and_samba)/)
)'

case $1 in
  quick) echo "not ($cluster) and not ($long)" ;;
  cluster) echo "($cluster) and not ($long)" ;;
  long) echo "$long" ;;
  manual) echo "$manual" ;;
esac
