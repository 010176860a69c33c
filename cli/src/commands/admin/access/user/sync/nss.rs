//! Reads accounts through the Name Service Switch. An unreachable directory service often looks like a missing name.

use anyhow::{Context, Result, ensure};
use nix::unistd;
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::roles::Registry;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::process::Command;

const REMEDY: &str =
    "name the members with --user, or set ignore_group_members = false in sssd.conf";

/// The selected accounts of the directory service.
#[derive(Default)]
pub struct Found {
    /// The members and the former members.
    pub users: Vec<User>,
    /// The users who have left all selected groups. They lose groups, but gain none.
    pub former: BTreeSet<Uid>,
    /// The names of their groups, including those that they have left.
    pub groups: BTreeMap<Gid, String>,
    /// The lookups that have failed.
    pub failures: Vec<String>,
    /// The signs that new members are missing. The groups of `users` are right nevertheless.
    pub gaps: Vec<String>,
    /// Whether a group is empty for an unknown reason, so that no user may be removed.
    pub suspects_outage: bool,
}

fn group(name: &str) -> Result<unistd::Group> {
    let found = unistd::Group::from_name(name)
        .with_context(|| format!("cannot look up the group '{name}'"))?;
    found.with_context(|| format!("this machine knows no group '{name}', or its directory service is down: nothing was changed"))
}

fn user(name: &str) -> Result<Option<User>> {
    let Some(found) = unistd::User::from_name(name)? else {
        return Ok(None);
    };
    let mut gids = unistd::getgrouplist(&CString::new(found.name.as_str())?, found.gid)?;
    gids.sort_by_key(|gid| (*gid != found.gid, gid.as_raw()));
    gids.dedup();
    let gids = gids.into_iter().map(|gid| Gid(gid.as_raw())).collect();
    Ok(Some(User {
        name: found.name,
        uid: Uid(found.uid.as_raw()),
        gids,
        admin: false,
    }))
}

/// All users with their primary groups, which need not list them. Some services enumerate no users.
fn enumerate() -> Result<BTreeMap<String, Gid>> {
    let output = Command::new("getent")
        .arg("passwd")
        .output()
        .context("cannot run getent")?;
    ensure!(output.status.success(), "'getent passwd' has failed");
    let entry = |line: &str| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        Some((name.to_owned(), fields.nth(2)?.parse().ok()?))
    };
    Ok(String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter_map(entry)
        .collect())
}

/// The reason to look up a user. Of several, the last one in this list counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    /// The cluster has the user.
    Cluster,
    /// `getent passwd` shows the user.
    Enumeration,
    /// The admin has named the user.
    Argument,
    /// The directory lists the user as a member.
    Listing,
}

/// The selected groups, and the lists in which their members can appear.
struct Search<'a> {
    groups: BTreeMap<Gid, unistd::Group>,
    enumerated: BTreeMap<String, Gid>,
    named: &'a [String],
    registry: &'a Registry,
}

/// Looks up the members of groups, among the users who are listed, `named` or already in the cluster.
///
/// Only a user's own list of groups decides, because a group's list of members may be cut short or empty.
pub fn look_up(groups: &[String], named: &[String], registry: &Registry) -> Result<Found> {
    let read_groups = || -> Result<BTreeMap<_, _>> {
        let with_gid = |group: unistd::Group| (Gid(group.gid.as_raw()), group);
        groups
            .iter()
            .map(|name| group(name).map(with_gid))
            .collect()
    };
    let search = Search {
        groups: read_groups()?,
        enumerated: enumerate()?,
        named,
        registry,
    };
    let mut found = search.find_users();
    search.name_groups(&mut found);
    search.check_empty_groups(&mut found);
    // The service may have failed meanwhile.
    read_groups()?;
    Ok(found)
}

impl Search<'_> {
    fn is_member(&self, user: &User) -> bool {
        user.gids.iter().any(|gid| self.groups.contains_key(gid))
    }

    fn candidates(&self) -> BTreeMap<&String, Source> {
        let accounts = &self.registry.accounts;
        let mut names = BTreeMap::new();
        let is_ordinary = |user: &&User| !user.admin && !accounts.is_gateway(&user.name);
        let ordinary = accounts.users.iter().filter(is_ordinary);
        names.extend(ordinary.map(|user| (&user.name, Source::Cluster)));
        if self.groups.values().any(|group| group.mem.is_empty()) {
            names.extend(
                self.enumerated
                    .keys()
                    .map(|name| (name, Source::Enumeration)),
            );
        }
        names.extend(self.named.iter().map(|name| (name, Source::Argument)));
        let primary = self
            .enumerated
            .iter()
            .filter(|(_, gid)| self.groups.contains_key(gid));
        names.extend(primary.map(|(name, _)| (name, Source::Listing)));
        let listed = self.groups.values().flat_map(|group| &group.mem);
        names.extend(listed.map(|name| (name, Source::Listing)));
        names
    }

    fn find_users(&self) -> Found {
        let mut found = Found::default();
        let mut users = BTreeMap::new();
        for (name, source) in self.candidates() {
            let failure = match user(name) {
                Ok(Some(user)) if source == Source::Listing && !self.is_member(&user) => {
                    format!("the groups of user {name:?} are incomplete")
                }
                Ok(Some(user)) => {
                    // A directory may answer to several spellings of a name.
                    let (_, best) = users.entry(user.name.clone()).or_insert((user, source));
                    *best = source.max(*best);
                    continue;
                }
                Ok(None) if source < Source::Argument => continue,
                Ok(None) => format!("cannot look up user {name:?}: no such user"),
                Err(error) => format!("cannot look up user {name:?}: {error}"),
            };
            found.failures.push(failure);
        }
        let Registry {
            accounts, imported, ..
        } = self.registry;
        let earlier: BTreeMap<_, _> = accounts
            .users
            .iter()
            .filter(|user| imported.users.contains(&user.uid) || self.is_member(user))
            .map(|user| ((&user.name, user.uid), &user.gids))
            .collect();
        for (name, (mut user, source)) in users {
            if self.is_member(&user) {
                if source == Source::Cluster && self.named.is_empty() && found.gaps.is_empty() {
                    found.gaps.push(format!(
                        "the directory does not list the member {name:?}, so it may also hide new ones: {REMEDY}"
                    ));
                }
                found.users.push(user);
            } else if let Some(held) = earlier.get(&(&name, user.uid)) {
                user.gids.retain(|gid| held.contains(gid));
                found.former.insert(user.uid);
                found.users.push(user);
            }
        }
        found
    }

    /// Looks up the names of the found users' groups, and of the cluster's groups, whose last member may have left.
    fn name_groups(&self, found: &mut Found) {
        let Registry {
            accounts, imported, ..
        } = self.registry;
        let own = accounts.groups.iter().map(|group| group.gid);
        let mut gids: BTreeSet<Gid> = own.filter(|gid| !imported.groups.contains(gid)).collect();
        gids.extend(found.users.iter().flat_map(|user| &user.gids));
        let with_name = |gid| Some((gid, crate::os::account::group_name(gid)?));
        found.groups = gids.into_iter().filter_map(with_name).collect();
    }

    /// Accepts an empty group only if the cluster has it already, and the members of other groups are visible.
    fn check_empty_groups(&self, found: &mut Found) {
        let Registry {
            accounts, imported, ..
        } = self.registry;
        let shows_members = found.gaps.is_empty() && found.users.len() > found.former.len();
        for (gid, group) in &self.groups {
            let is_known = imported.groups.contains(gid) || accounts.group_of(*gid).is_some();
            if is_known && shows_members || found.users.iter().any(|user| user.gids.contains(gid)) {
                continue;
            }
            found.suspects_outage = true;
            found.gaps.push(format!(
                "the group '{}' has no members, so nobody was removed. If the directory hides them, {REMEDY}",
                group.name
            ));
        }
    }
}
