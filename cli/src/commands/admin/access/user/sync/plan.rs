//! Compares a directory service's accounts with the cluster's. It performs no IO.

use super::nss::Found;
use crate::os::account::is_valid_name;
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::{ADMIN_GROUP, GATEWAY_GROUP, Group};
use quarry_common::wire::meta::roles::Registry;
use std::collections::{BTreeSet, HashMap, HashSet};

/// The changes of an import.
#[derive(Default)]
pub struct Plan {
    pub groups: Vec<Group>,
    pub added: Vec<User>,
    pub updated: Vec<User>,
    /// Imported users who are no longer members.
    pub absent: Vec<String>,
    /// The accounts that cannot be imported, each with its reason.
    pub skipped: BTreeSet<String>,
}

impl Plan {
    /// Leaves out the new users who have the name of a client machine.
    pub async fn skip_machines(&mut self, client: &quarry_client::Client) -> anyhow::Result<()> {
        let machines = match client.machines().await {
            Err(error) if error.code == quarry_common::Code::NotSupported => return Ok(()),
            machines => machines?,
        };
        let names: HashSet<String> = machines.into_iter().map(|machine| machine.name).collect();
        for user in self.added.extract_if(.., |user| names.contains(&user.name)) {
            let reason = format!("user {:?}: a machine has its name", user.name);
            self.skipped.insert(reason);
        }
        Ok(())
    }

    pub fn new(registry: &Registry, found: &Found) -> Plan {
        let accounts = &registry.accounts;
        let imported = &registry.imported;
        let mut plan = Plan::default();
        let foreign = plan.add_groups(registry, found);
        let by_name: HashMap<&str, &User> = accounts
            .users
            .iter()
            .map(|user| (&*user.name, user))
            .collect();
        let mut owners: HashMap<Uid, &str> = accounts
            .users
            .iter()
            .map(|user| (user.uid, &*user.name))
            .collect();
        owners.extend(
            accounts
                .removed_users
                .iter()
                .map(|user| (user.uid, &*user.name)),
        );
        let is_special = |user: &User| user.admin || accounts.is_gateway(&user.name);
        // Memberships in the cluster's own groups stay, and after a failure all do.
        let is_managed = |gid: &Gid| {
            found.failures.is_empty()
                && (imported.groups.contains(gid)
                    || found.groups.contains_key(gid) && !foreign.contains(gid))
        };
        for user in &found.users {
            let old = by_name.get(&*user.name);
            let problem = if !is_valid_name(&user.name) {
                "its name has characters other than A-Z a-z 0-9 . _ -"
            } else if user.uid == Uid(0) || old.is_some_and(|old| is_special(old)) {
                "it is root, an admin or a gateway"
            } else if old.is_some_and(|old| old.uid != user.uid) {
                "it has another uid in the cluster"
            } else if *owners.entry(user.uid).or_insert(&user.name) != user.name {
                "its uid belongs to another user"
            } else {
                let mut new = user.clone();
                new.gids.retain(|gid| !foreign.contains(gid));
                for gid in old.iter().flat_map(|old| &old.gids) {
                    if !is_managed(gid) && !new.gids.contains(gid) {
                        new.gids.push(*gid);
                    }
                }
                match old {
                    None => plan.added.push(new),
                    Some(old) => plan.updated.extend((**old != new).then_some(new)),
                }
                continue;
            };
            plan.skipped
                .insert(format!("user {:?}: {problem}", user.name));
        }
        let present: HashSet<&str> = found.users.iter().map(|user| &*user.name).collect();
        let is_absent = |user: &&User| {
            found.failures.is_empty()
                && imported.users.contains(&user.uid)
                && !found.suspects_outage
                && (!present.contains(&*user.name) || found.former.contains(&user.uid))
                && !is_special(user)
        };
        plan.absent = accounts
            .users
            .iter()
            .filter(is_absent)
            .map(|user| user.name.clone())
            .collect();
        plan
    }

    /// Plans the new groups. Returns the gids that mean another group in the cluster, whose files must not become readable.
    fn add_groups(&mut self, registry: &Registry, found: &Found) -> HashSet<Gid> {
        let (accounts, imported) = (&registry.accounts, &registry.imported);
        let own = accounts.users.iter().filter(|user| {
            !imported.users.contains(&user.uid) && user.gids.contains(&Gid(user.uid.0))
        });
        let mut names: HashMap<Gid, &str> =
            own.map(|user| (Gid(user.uid.0), &*user.name)).collect();
        names.extend(
            accounts
                .removed_gids
                .iter()
                .map(|gid| (*gid, "a removed group")),
        );
        names.extend(
            accounts
                .groups
                .iter()
                .map(|group| (group.gid, &*group.name)),
        );
        let mut taken: HashSet<&str> = names
            .values()
            .copied()
            .chain([ADMIN_GROUP, GATEWAY_GROUP])
            .collect();
        // A private group is shown under its user's name without an entry.
        let private: HashSet<_> = found
            .users
            .iter()
            .map(|user| (user.uid.0, &*user.name))
            .collect();
        let used: BTreeSet<Gid> = found
            .users
            .iter()
            .flat_map(|user| user.gids.iter().copied())
            .collect();
        let mut foreign = HashSet::from([Gid(0)]);
        for (gid, name) in &found.groups {
            if names.get(gid).is_some_and(|own| own != name) && !imported.groups.contains(gid) {
                foreign.insert(*gid);
            }
        }
        for gid in used.into_iter().filter(|gid| *gid != Gid(0)) {
            let name = found.groups.get(&gid).map_or("", String::as_str);
            match names.get(&gid) {
                Some(other) if *other != name && !imported.groups.contains(&gid) => {
                    self.skipped
                        .insert(format!("group {name:?}: its gid {gid} belongs to {other}"));
                    foreign.insert(gid);
                }
                None if !is_valid_name(name)
                    || name.parse::<u64>().is_ok()
                    || private.contains(&(gid.0, name)) => {}
                None if taken.insert(name) => self.groups.push(Group {
                    name: name.to_owned(),
                    gid,
                }),
                None => drop(self.skipped.insert(format!(
                    "the name of group {name:?}: it has a gid other than {gid} in the cluster"
                ))),
                Some(_) => {}
            }
        }
        foreign
    }
}
