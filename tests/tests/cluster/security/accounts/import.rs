//! Accounts that are imported through NSS.

use anyhow::{Result, ensure};
use quarry_tests::cluster::Dev;
use serde_json::{Value, json};
use std::fs;
use std::process::Command;

/// A cluster with the group `payroll`, and a directory service made of two files.
struct Site {
    dev: Dev,
    scratch: tempfile::TempDir,
    enumerates: bool,
}

impl Site {
    fn start() -> Result<Site> {
        let scratch = tempfile::tempdir()?;
        let dev = Dev::start_with(&scratch.path().join("cluster"), 1, &[])?;
        dev.ok(["group", "add", "payroll", "--gid", "7002"])?;
        let users = "root:x:0:0:::\nanna:x:5001:7001:::\nbob:x:5002:7001:::\ncarl:x:5003:7000:::\n";
        fs::write(scratch.path().join("passwd"), users)?;
        Ok(Site {
            dev,
            scratch,
            enumerates: true,
        })
    }

    /// Imports the group `lake` from this `/etc/group`. Returns whether that succeeded, and the report.
    fn sync(&self, groups: &str, flags: &[&str]) -> Result<(bool, Value)> {
        fs::write(self.scratch.path().join("group"), groups)?;
        let quarry = self
            .dev
            .quarry(["user", "sync", "--group", "lake", "--json"]);
        let getent = if self.enumerates { "" } else { "mount --bind /bin/true /usr/bin/getent &&" };
        let script = format!(
            r#"{getent} mount --bind passwd /etc/passwd && mount --bind group /etc/group && exec "$@""#
        );
        let output = Command::new("unshare")
            .args(["--mount", "sh", "-c", &script, "sh"])
            .arg(quarry.get_program())
            .args(quarry.get_args())
            .args(flags)
            .envs(
                quarry
                    .get_envs()
                    .filter_map(|(key, value)| Some((key, value?))),
            )
            .current_dir(self.scratch.path())
            .output()?;
        let report = serde_json::from_slice(&output.stdout).unwrap_or_default();
        Ok((output.status.success(), report))
    }

    fn gids(&self, name: &str) -> Result<Value> {
        let shown = self.dev.ok(["user", "show", name, "--json"])?;
        Ok(serde_json::from_slice::<Value>(&shown.stdout)?["gids"].take())
    }
}

#[test]
fn an_import_follows_the_directory_and_removes_nobody_after_a_failure() -> Result<()> {
    let site = Site::start()?;
    let (sync, gids) = (
        |groups| site.sync(groups, &["--remove"]),
        |name| site.gids(name),
    );
    let (is_done, report) = sync(
        "lake:x:7000:anna,bob,root\ndomain users:x:7001:\nchess:x:7002:anna\nops:x:7003:anna\n",
    )?;
    ensure!(
        is_done && report["added"] == json!(["anna", "bob", "carl"]),
        report
    );
    ensure!(gids("anna")? == json!([7001, 7000, 7003]));
    for broken in ["", "lake:x:7000:anna,unknown\n"] {
        ensure!(!sync(broken)?.0);
        ensure!(gids("bob").is_ok() && gids("anna")? == json!([7001, 7000, 7003]));
    }
    site.dev.ok(["group", "add-member", "payroll", "anna"])?;
    ensure!(sync("lake:x:7000:anna\nchess:x:7002:\n")?.1["removed"] == json!(["bob"]));
    ensure!(gids("bob").is_err() && gids("anna")? == json!([7001, 7000, 7002]));
    Ok(())
}

#[test]
fn the_last_member_of_a_group_loses_it() -> Result<()> {
    let site = Site::start()?;
    ensure!(site.sync("lake:x:7000:anna\n", &[])?.0);
    site.dev.ok(["group", "add-member", "payroll", "anna"])?;
    let emptied = "lake:x:7000:anna\npayroll:x:7002:\n";
    for (groups, flags, gids) in [
        (emptied, &[][..], json!([7001, 7000])),
        ("lake:x:7000:anna\n", &[], json!([7001, 7000])),
        (emptied, &["--group", "payroll"], json!([7001, 7000])),
        ("lake:x:7000:\nops:x:7003:anna\n", &[], json!([7001])),
    ] {
        ensure!(site.sync("lake:x:7000:anna\npayroll:x:7002:anna\n", &[])?.0);
        ensure!(site.gids("anna")? == json!([7001, 7000, 7002]));
        ensure!(
            site.sync(groups, flags)?.0 && site.gids("anna")? == gids,
            groups
        );
    }
    Ok(())
}

#[test]
fn hidden_members_fail_an_import_until_they_are_named() -> Result<()> {
    let mut site = Site::start()?;
    site.enumerates = false;
    let hidden = "lake:x:7001:\n";
    ensure!(!site.sync(hidden, &[])?.0);
    ensure!(site.sync("lake:x:7001:anna\nops:x:7003:anna\n", &[])?.0);
    ensure!(!site.sync(hidden, &["--remove"])?.0 && site.gids("anna")? == json!([7001]));
    let (is_done, report) = site.sync(hidden, &["--user", "bob,carl"])?;
    ensure!(is_done && report["added"] == json!(["bob"]), report);
    fs::write(site.scratch.path().join("passwd"), "")?;
    ensure!(!site.sync(hidden, &["--remove"])?.0 && site.gids("anna").is_ok());
    Ok(())
}
