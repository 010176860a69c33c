//! Reads accounts through the Name Service Switch. An unreachable directory service often looks like a missing name.

use anyhow::{Context, Result, ensure};
use nix::unistd;
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::User;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::process::Command;

/// The selected accounts of the directory service.
#[derive(Default)]
pub struct Found {
    pub users: Vec<User>,
    /// The names of their groups.
    pub groups: BTreeMap<Gid, String>,
    /// The lookups that have failed.
    pub failures: Vec<String>,
}

fn group(name: &str) -> Result<unistd::Group> {
    let found = unistd::Group::from_name(name)
        .with_context(|| format!("cannot look up the group '{name}'"))?;
    found.with_context(|| format!("this machine knows no group '{name}', or its directory service is down: nothing was changed"))
}

fn user(name: &str) -> Result<User> {
    let found = unistd::User::from_name(name)?.context("no such user")?;
    let mut gids = unistd::getgrouplist(&CString::new(found.name.as_str())?, found.gid)?;
    gids.sort_by_key(|gid| (*gid != found.gid, gid.as_raw()));
    gids.dedup();
    let gids = gids.into_iter().map(|gid| Gid(gid.as_raw())).collect();
    Ok(User {
        name: found.name,
        uid: Uid(found.uid.as_raw()),
        gids,
        admin: false,
    })
}

/// The users with one of these primary groups, whom a group need not list. Some services list no users here.
fn primary_members(gids: &[Gid]) -> Result<Vec<String>> {
    let output = Command::new("getent")
        .arg("passwd")
        .output()
        .context("cannot run getent")?;
    ensure!(output.status.success(), "'getent passwd' has failed");
    let member = |line: &str| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        gids.contains(&fields.nth(2)?.parse().ok()?)
            .then(|| name.to_owned())
    };
    Ok(String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter_map(member)
        .collect())
}

/// Looks up the members of groups. Users who were imported earlier are also looked up by name, since a list may be cut short.
pub fn look_up(groups: &[String], earlier: &[&str]) -> Result<Found> {
    let (mut found, mut names, mut gids) = (Found::default(), BTreeSet::new(), Vec::new());
    for name in groups {
        let group = group(name)?;
        gids.push(Gid(group.gid.as_raw()));
        names.extend(group.mem);
    }
    names.extend(primary_members(&gids)?);
    let listed = names.clone();
    for name in earlier.iter().filter(|name| !listed.contains(**name)) {
        if !matches!(unistd::User::from_name(name), Ok(None)) {
            names.insert((*name).to_owned());
        }
    }
    for name in names {
        match user(&name) {
            Ok(user) if user.gids.iter().any(|gid| gids.contains(gid)) => found.users.push(user),
            Ok(_) if !listed.contains(&name) => {}
            Ok(_) => found
                .failures
                .push(format!("the groups of user {name:?} are incomplete")),
            Err(error) => found
                .failures
                .push(format!("cannot look up user {name:?}: {error}")),
        }
    }
    let used: BTreeSet<Gid> = found
        .users
        .iter()
        .flat_map(|user| user.gids.iter().copied())
        .collect();
    for gid in &used {
        found
            .groups
            .extend(crate::os::account::group_name(*gid).map(|name| (*gid, name)));
    }
    // The service may have failed meanwhile.
    for name in groups {
        if !used.contains(&Gid(group(name)?.gid.as_raw())) {
            found
                .failures
                .push(format!("the group '{name}' has no members"));
        }
    }
    Ok(found)
}
