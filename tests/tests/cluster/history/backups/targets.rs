//! Backups and restores with ordinary users and on ordinary targets. The scenarios mostly run Unix tools, so they are
//! shell functions in `targets.sh` and `decisions.sh`.

use anyhow::{Context, Result};
use quarry_tests::cluster::Sandbox;
use quarry_tests::run::{ok, quarry};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

const SCENARIOS: &str = concat!(include_str!("targets.sh"), include_str!("decisions.sh"));

/// Runs the named scenarios on one cluster.
fn run(names: &[&str]) -> Result<()> {
    let sandbox = Sandbox::start(1)?;
    let scratch = sandbox.scratch.path();
    fs::set_permissions(scratch, Permissions::from_mode(0o755))?;
    fs::write(scratch.join("targets.sh"), SCENARIOS)?;
    for name in names {
        let (local, remote) = (scratch.join(name), format!("/{name}"));
        fs::create_dir(&local)?;
        sandbox.dev.ok(["mkdir", &remote])?;
        let mut bash = Command::new("bash");
        bash.args(["-euxo", "pipefail", "-c"])
            .arg(format!(". ../targets.sh; {name}"))
            .env("QUARRY", quarry())
            .env("QUARRY_CLUSTER", sandbox.dev.client_file())
            .env("R", remote)
            .current_dir(local);
        ok(&mut bash).with_context(|| name.to_string())?;
    }
    sandbox.end()
}

#[test]
fn a_restore_is_exact_or_reports_the_difference() -> Result<()> {
    run(&[
        "other_contents_are_never_taken_for_restored",
        "metadata_is_exact_below_a_default_acl_and_a_setgid_directory",
        "an_ordinary_user_restores_read_only_trees_twice",
        "one_file_is_restored_into_a_stream",
    ])
}

#[test]
fn repositories_work_on_ordinary_targets() -> Result<()> {
    run(&[
        "exfat_holds_a_repository_and_a_restore",
        "a_full_or_read_only_repository_stays_usable",
        "root_and_a_group_do_not_lock_the_owner_out",
        "a_repository_is_neither_backed_up_into_itself_nor_restored_over",
        "names_that_look_remote_are_not_created_but_still_open",
    ])
}

#[test]
fn backups_exclude_what_sync_excludes() -> Result<()> {
    run(&[
        "incremental_backups_follow_patterns_renames_and_links",
        "a_schedule_keeps_its_patterns",
    ])
}

#[test]
fn versions_are_found_with_the_new_password_only() -> Result<()> {
    run(&["find_lists_versions_after_a_change_of_password"])
}

#[test]
fn restores_take_the_right_state_and_say_what_it_lacks() -> Result<()> {
    run(&[
        "every_command_resolves_a_time_alike",
        "a_rollback_asks_only_on_a_terminal",
        "an_incomplete_backup_says_so_at_the_restore",
        "no_restore_opens_a_private_directory",
    ])
}

#[test]
fn mistakes_with_schedules_are_refused_or_reported() -> Result<()> {
    run(&[
        "a_schedule_reports_its_target_patterns_and_replaced_directory",
        "an_owner_cannot_end_or_displace_the_admins_backups",
    ])
}
