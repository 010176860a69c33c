//! Scenarios in Python, which make their own mounts.

use anyhow::Result;
use quarry_tests::cluster::Dev;
use quarry_tests::run::{ok, quarry};
use std::path::Path;
use std::process::Command;

/// `before` is the binary whose mount a scenario takes over.
fn run(script: &str, scenario: &str, before: &Path) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let flags: &[&str] = match script {
        "machines.py" | "callers.py" | "watching.py" | "department.py" | "adoption.py" => {
            &["--shards", "3"]
        }
        "costs.py" => &["--shards", "1", "--metrics-listen", "127.0.0.1:9410"],
        _ => &["--shards", "1"],
    };
    let mut dev = Dev::start_with(&scratch.path().join("cluster"), 1, flags)?;
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/mounts/scripted");
    let mut python = Command::new("python3");
    python.arg("-B").arg(scripts.join(script)).arg(scenario);
    python.env("QUARRY", quarry()).env("QUARRY_BEFORE", before);
    python.env("QUARRY_CLUSTER", dev.client_file());
    ok(python.current_dir(scratch.path()))?;
    dev.stop()
}

macro_rules! scripted {
    ($script:literal: $($name:ident)*) => {$(
        #[test]
        fn $name() -> Result<()> {
            run($script, stringify!($name), &quarry())
        }
    )*};
}

scripted! { "sizes.py":
    a_remote_truncation_leaves_no_zeros
    a_remote_truncation_zeroes_no_local_write
    a_late_truncation_hides_no_later_growth
    a_seek_finds_no_size_from_before_a_truncation
}

scripted! { "io_paths.py":
    every_kind_of_io_sees_the_others
    a_dirty_page_undoes_no_remote_truncation
    a_dirty_page_undoes_no_append
    the_readers_of_a_file_with_lost_writes_stay_coherent
    a_lost_append_is_reported_and_leaves_no_zeros
    a_new_file_stays_in_the_page_cache
    a_rename_commits_a_store_to_a_page_that_was_never_read
}

scripted! { "sharing.py":
    a_write_never_follows_a_stale_name
    a_removed_tree_takes_no_data
    a_name_never_arrives_before_its_data
    a_lock_is_free_once_its_file_is_closed
    a_database_in_wal_mode_stays_on_one_machine
    only_one_machine_writes_an_lmdb_environment
    a_file_is_created_while_others_remove_it
    a_lost_race_for_a_name_shows_the_winners_change
    an_outage_keeps_no_killed_writer_and_no_old_page
}

scripted! { "adoption.py":
    changes_in_old_directories_are_queued_and_visible_at_once
    a_tree_walk_adopts_the_next_directories
    a_crash_keeps_the_changes_in_old_directories
    the_call_that_exceeds_a_quota_fails
    a_machines_users_write_back_in_their_homes
}

scripted! { "ordering.py":
    every_change_that_is_not_queued_waits_for_the_queue
    a_crash_of_the_process_loses_no_queued_change
    a_loss_stops_its_user_until_it_is_acknowledged
    lost_buffered_data_stops_its_user
    the_queue_outlasts_repeated_crashes_and_an_unmount
}

scripted! { "contention.py": contending_mounts_stay_coherent }

scripted! { "restore.py": a_restore_fails_all_that_was_open }

scripted! { "restarts.py":
    a_takeover_keeps_everything
    a_takeover_keeps_the_queue_of_an_existing_directory
    a_takeover_leaves_no_old_page_behind_a_dirty_one
    a_crash_fails_only_what_it_lost
    an_abort_during_a_probe_is_a_crash_like_any_other
    a_restart_lets_no_rollback_cut_off_other_records
    a_lock_outlasts_a_slow_restart
    recovery_depends_on_no_path
    no_call_hangs_or_is_applied_twice
    no_open_fails_during_a_restart
    a_failed_takeover_changes_nothing
    a_users_mount_moves_to_another_supervisor
}

scripted! { "machines.py":
    a_machine_reaches_only_its_directories
    a_machines_token_and_key_can_end
    a_machines_mount_serves_users_and_squashes_root
    a_machine_does_what_its_flags_promise
    a_rollback_grants_no_other_directory
}

scripted! { "callers.py": every_caller_gets_the_access_of_the_model }

scripted! { "attachments.py": every_attachment_follows_the_table }

scripted! { "watching.py":
    a_replica_follows_random_changes_across_shards
    a_watcher_sees_only_what_it_may_list
    a_lost_cursor_never_continues_in_silence
    a_cursor_belongs_to_one_reader_and_one_directory
    the_snapshot_of_a_batch_lasts_until_the_next_batch
}

scripted! { "department.py":
    space_and_time_are_attributed_to_users
    an_interrupted_tree_is_completed_in_place
    a_host_is_added_in_one_command
}

mod long {
    use super::*;
    use quarry_tests::releases::Release;

    scripted! { "attachments.py": every_attachment_follows_the_table_across_shards }

    scripted! { "costs.py": no_everyday_call_costs_more_than_before }

    macro_rules! takeovers {
        ($module:ident $release:ident: $($name:ident)*) => {
            mod $module {
                use super::*;
                $(#[test]
                fn $name() -> Result<()> {
                    run("restarts.py", stringify!($name), &Release::$release.binary()?)
                })*
            }
        };
    }

    takeovers! { from_0_4 V0_4: a_takeover_keeps_everything a_takeover_keeps_buffered_writes }

    takeovers! { from_0_5 V0_5:
        a_takeover_keeps_everything
        a_takeover_keeps_buffered_writes
        a_takeover_keeps_the_queue_of_an_existing_directory
        a_takeover_keeps_an_unreported_loss
    }
}
