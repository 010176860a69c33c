//! Changes of groups and admin rights apply to clients that are already connected.

use super::Site;
use anyhow::{Result, ensure};
use quarry_common::Code;
use quarry_tests::mounts::Mount;
use quarry_tests::run::{feed, wait_until};
use serde_json::json;
use std::io::ErrorKind;

#[test]
fn membership_applies_to_open_connections_and_mounts() -> Result<()> {
    let site = Site::start(1, 1)?;
    let added = site.json("admin", "group add crew --gid 7000")?;
    ensure!(added == json!({ "name": "crew", "gid": 7000, "members": [] }));
    site.add("anna", "--uid 2001 --group crew")?;
    let whoami = site.json("anna", "whoami")?;
    ensure!(whoami["name"] == "anna" && whoami["gids"] == json!([2001, 7000]));
    ensure!(whoami["groups"] == json!(["crew"]) && whoami["admin"] == false);
    site.run("admin", "mkdir -m 750 /crew")?;
    site.run("admin", "chown :7000 /crew")?;
    feed(&mut site.command("admin", "put - /crew/plan"), "text")?;

    let anna = site.connect("anna")?;
    let stat = || site.runtime.block_on(anna.stat(b"/crew/plan"));
    let place = site.cluster.scratch().join("mnt");
    let mount = Mount::new(site.command("anna", "mount"), &place)?;
    let through_mount = || std::fs::metadata(mount.at("crew/plan")).map_err(|error| error.kind());
    // Several times, so that the mount and the kernel cache the path.
    for _ in 0..3 {
        ensure!(stat().is_ok() && through_mount().is_ok());
    }

    site.run("admin", "group remove-member crew anna")?;
    ensure!(stat().is_err_and(|error| error.code == Code::AccessDenied));
    wait_until("the mount drops its cached permission", || {
        Ok(through_mount().err() == Some(ErrorKind::PermissionDenied))
    })?;
    site.run("admin", "group add-member crew anna")?;
    stat()?;
    wait_until("the mount allows it again", || Ok(through_mount().is_ok()))?;
    site.run("admin", "group remove crew")?;
    ensure!(stat().is_err_and(|error| error.code == Code::AccessDenied));
    mount.end()
}

#[test]
fn admin_rights_are_granted_and_taken_but_one_admin_remains() -> Result<()> {
    let site = Site::start(1, 1)?;
    let whoami = site.json("admin", "whoami")?;
    let first = whoami["name"].as_str().unwrap_or_default();
    site.add("anna", "--uid 2001")?;
    let anna = site.connect("anna")?;
    let add_group = |name| site.runtime.block_on(anna.add_group(name, None));
    ensure!(add_group("a").is_err_and(|error| error.code == Code::NotPermitted));
    site.run("admin", "group add-member quarry-admin anna")?;
    add_group("a")?;
    site.run("anna", "group remove-member quarry-admin anna")?;
    ensure!(add_group("b").is_err_and(|error| error.code == Code::NotPermitted));

    for line in ["user remove", "group remove-member quarry-admin"] {
        site.refuses("admin", &format!("{line} {first}"), "without an admin")?;
    }
    site.refuses("admin", &format!("user revoke {first}"), "--force")?;
    site.run("admin", &format!("user revoke {first} --force"))?;
    site.refuses("admin", "whoami", "revoked")
}

#[test]
fn a_removed_user_leaves_files_and_no_working_certificate() -> Result<()> {
    let site = Site::start(1, 1)?;
    site.add("gone", "")?;
    let uid = site.json("gone", "whoami")?["uid"].clone();
    feed(&mut site.command("gone", "put - /home/gone/file"), "text")?;
    site.run("admin", "user remove gone")?;
    site.refuses("gone", "ls /", "revoked")?;
    site.refuses("admin", "user show gone", "was removed")?;
    site.refuses("admin", "user renew gone", "no user 'gone'")?;
    ensure!(site.run("admin", "cat /home/gone/file")? == "text");

    site.add("next", "")?;
    ensure!(site.json("admin", "user show next")?["uid"] != uid);
    site.run("admin", "user add gone --out back.toml")?;
    ensure!(site.json("back", "whoami")?["uid"] == uid);
    site.refuses("gone", "ls /", "revoked")
}
