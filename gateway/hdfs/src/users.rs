//! A cache of the cluster's users and groups. HDFS speaks in names, and Quarry in numbers.

use crate::error::{Class, Result};
use crate::reload::Reloader;
use quarry_client::Client;
use quarry_common::identity::Role;
use quarry_common::ids::{Gid, Uid};
use quarry_common::sync::{read_lock, write_lock};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::roles::{Registry, Roles};
use std::collections::HashMap;
use std::hash::Hash;
use std::str::FromStr;
use std::sync::{Arc, RwLock};

/// A one-to-one map between ids and names.
#[derive(Debug, Default)]
struct Names<Id> {
    by_id: HashMap<Id, String>,
    by_name: HashMap<String, Id>,
}

impl<Id: Copy + Eq + Hash + FromStr + ToString> Names<Id> {
    /// Does nothing if the id or the name is taken.
    fn add(&mut self, id: Id, name: &str) {
        if !self.by_id.contains_key(&id) && !self.by_name.contains_key(name) {
            self.by_id.insert(id, name.to_owned());
            self.by_name.insert(name.to_owned(), id);
        }
    }

    fn name(&self, id: Id) -> String {
        let name = self.by_id.get(&id).cloned();
        name.unwrap_or_else(|| id.to_string())
    }

    fn id(&self, name: &str) -> Option<Id> {
        let id = self.by_name.get(name).copied();
        id.or_else(|| name.parse().ok())
    }
}

/// The accounts at one moment.
#[derive(Debug)]
pub(crate) struct Directory {
    registry: Registry,
    /// Indexes into the list of users.
    by_name: HashMap<String, usize>,
    by_uid: HashMap<Uid, usize>,
    owners: Names<Uid>,
    groups: Names<Gid>,
}

impl Directory {
    pub fn new(registry: Registry) -> Directory {
        let accounts = &registry.accounts;
        let mut owners = Names::default();
        let mut groups = Names::default();
        let mut by_name = HashMap::new();
        let mut by_uid = HashMap::new();
        for group in &accounts.groups {
            groups.add(group.gid, &group.name);
        }
        for (index, user) in accounts.users.iter().enumerate() {
            by_name.insert(user.name.clone(), index);
            by_uid.entry(user.uid).or_insert(index);
            owners.add(user.uid, &user.name);
            // As on Linux, a user's private group has the user's name.
            if user.gids.contains(&Gid(user.uid.0)) {
                groups.add(Gid(user.uid.0), &user.name);
            }
        }
        owners.add(Uid(0), "root");
        groups.add(Gid(0), "root");
        Directory {
            registry,
            by_name,
            by_uid,
            owners,
            groups,
        }
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        Some(&self.registry.accounts.users[*self.by_name.get(name)?])
    }

    pub fn user_with_uid(&self, uid: Uid) -> Option<&User> {
        Some(&self.registry.accounts.users[*self.by_uid.get(&uid)?])
    }

    pub fn roles(&self) -> &Roles {
        &self.registry.roles
    }

    /// The time of a user's latest revocation or removal.
    pub fn revoked_until(&self, name: &str) -> Option<Nanos> {
        self.registry.accounts.revocations.get(Role::User, name)
    }

    pub fn was_removed(&self, name: &str) -> bool {
        let mut removed = self.registry.accounts.removed_users.iter();
        self.user(name).is_none() && removed.any(|user| user.name == name)
    }

    pub fn user_name(&self, uid: Uid) -> String {
        self.owners.name(uid)
    }

    pub fn group_name(&self, gid: Gid) -> String {
        self.groups.name(gid)
    }
}

/// The current [`Directory`].
pub(crate) struct Users {
    client: Client,
    directory: RwLock<Arc<Directory>>,
    reloader: Reloader,
}

impl Users {
    pub async fn load(client: Client) -> quarry_common::Result<Users> {
        let directory = Directory::new(client.registry().await?);
        Ok(Users {
            client,
            directory: RwLock::new(Arc::new(directory)),
            reloader: Reloader::default(),
        })
    }

    /// Returns the same allocation until an account, a group or a revocation changes.
    pub fn directory(&self) -> Arc<Directory> {
        Arc::clone(&read_lock(&self.directory))
    }

    pub async fn reload(&self) -> quarry_common::Result<()> {
        let reload = async {
            let old = self.directory();
            let changed = self.client.registry_unless(old.registry.changes).await?;
            if let Some(registry) = changed.filter(|new| *new != old.registry) {
                let new = Arc::new(Directory::new(registry));
                *write_lock(&self.directory) = new;
            }
            Ok(())
        };
        self.reloader.run(reload).await
    }

    /// Looks something up, and again after a reload if it is missing: it may just have been added.
    pub async fn find<T>(&self, look_up: impl Fn(&Directory) -> Option<T>) -> Result<Option<T>> {
        if let Some(found) = look_up(&self.directory()) {
            return Ok(Some(found));
        }
        Box::pin(self.reload()).await?;
        Ok(look_up(&self.directory()))
    }

    pub async fn uid_of(&self, name: &str) -> Result<Uid> {
        let uid = self.find(|directory| directory.owners.id(name)).await?;
        uid.ok_or_else(|| unknown("user", name))
    }

    pub async fn gid_of(&self, name: &str) -> Result<Gid> {
        let gid = self.find(|directory| directory.groups.id(name)).await?;
        gid.ok_or_else(|| unknown("group", name))
    }
}

fn unknown(kind: &str, name: &str) -> crate::error::RemoteError {
    Class::IllegalArgument.error(format!(
        "{kind} '{name}' does not exist in this cluster: an admin can add it with 'quarry {kind} add {name}'"
    ))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use quarry_common::wire::meta::account::{Accounts, Group};

    pub fn user(name: &str, uid: u32, gid: u32, admin: bool) -> User {
        User {
            name: name.to_owned(),
            uid: Uid(uid),
            gids: vec![Gid(gid)],
            admin,
        }
    }

    #[test]
    fn every_id_has_a_name_that_leads_back_to_it() {
        let directory = Directory::new(Registry {
            accounts: Accounts {
                users: vec![
                    user("anna", 1000, 1000, false),
                    user("crew", 1001, 1001, false),
                ],
                groups: vec![Group {
                    name: "crew".to_owned(),
                    gid: Gid(10_000),
                }],
                ..Accounts::default()
            },
            ..Registry::default()
        });
        for (uid, name) in [(0, "root"), (1000, "anna"), (7, "7")] {
            assert_eq!(directory.user_name(Uid(uid)), name);
            assert_eq!(directory.owners.id(name), Some(Uid(uid)));
        }
        for (gid, name) in [
            (0, "root"),
            (1000, "anna"),
            (10_000, "crew"),
            (1001, "1001"),
        ] {
            assert_eq!(directory.group_name(Gid(gid)), name);
            assert_eq!(directory.groups.id(name), Some(Gid(gid)));
        }
        assert_eq!(directory.owners.id("nobody"), None);
    }
}
