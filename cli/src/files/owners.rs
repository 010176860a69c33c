//! Translates between the numeric owners of files and the names of users and groups.
//!
//! The cluster's names come first. A mount also stores the uids of local accounts that are not cluster users, so local
//! names fill the gaps. A name is shown only if typing it back gives the same number.

use crate::os::account;
use anyhow::{Context as _, Result};
use quarry_client::Client;
use quarry_common::ids::{Gid, Uid};
use quarry_common::sync::lock;
use quarry_common::wire::meta::{Attr, User};
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Mutex;

/// The names of a cluster's users and groups.
pub struct Owners {
    users: Vec<User>,
    /// The cluster's groups, and then each user's private group, which has the user's name and number.
    groups: Vec<(String, Gid)>,
    user_names: Names,
    group_names: Names,
}

/// Remembers lookups, because NSS may ask a server for each one.
#[derive(Default)]
struct Names(Mutex<HashMap<u32, Option<String>>>);

impl Names {
    fn get(&self, id: u32, find: impl FnOnce() -> Option<String>) -> Option<String> {
        let mut names = lock(&self.0);
        let is_not_a_number = |name: &String| name.parse::<u32>().is_err();
        names
            .entry(id)
            .or_insert_with(|| find().filter(is_not_a_number))
            .clone()
    }
}

impl Owners {
    /// Fetches the users and groups.
    ///
    /// # Errors
    /// A request fails.
    pub async fn of(client: &Client) -> Result<Owners> {
        let (users, groups) = tokio::try_join!(client.users(), client.groups())?;
        let groups = groups.into_iter().map(|group| (group.name, group.gid));
        Ok(Owners::new(users, groups.collect()))
    }

    pub(crate) fn new(users: Vec<User>, mut groups: Vec<(String, Gid)>) -> Owners {
        let private = users
            .iter()
            .filter(|user| primary_group(user).0 == user.uid.0);
        groups.extend(private.map(|user| (user.name.clone(), Gid(user.uid.0))));
        Owners {
            users,
            groups,
            user_names: Names::default(),
            group_names: Names::default(),
        }
    }

    /// The uid and the primary group of a user.
    ///
    /// # Errors
    /// Neither the cluster nor this machine has that user.
    pub fn user(&self, name: &str) -> Result<(Uid, Gid)> {
        let user = self.users.iter().find(|user| user.name == name);
        let ids = user.map(|user| (user.uid, primary_group(user)));
        ids.or_else(|| account::ids_of(name)).with_context(|| {
            let name = name.escape_debug();
            format!("the cluster has no user '{name}': list the users with 'quarry user list'")
        })
    }

    /// The gid of a group.
    ///
    /// # Errors
    /// Neither the cluster nor this machine has that group.
    pub fn group(&self, name: &str) -> Result<Gid> {
        let group = self.groups.iter().find(|(known, _)| known == name);
        let gid = group.map(|(_, gid)| *gid);
        gid.or_else(|| account::gid_of(name)).with_context(|| {
            let name = name.escape_debug();
            format!("the cluster has no group '{name}': list the groups with 'quarry group list'")
        })
    }

    /// The name of a uid, if it has one.
    pub fn user_name(&self, uid: Uid) -> Option<String> {
        self.user_names.get(uid.0, || {
            let user = self.users.iter().find(|user| user.uid == uid);
            let name = user.map(|user| user.name.clone());
            let name = name.or_else(|| account::user_name(uid))?;
            (self.user(&name).ok()?.0 == uid).then_some(name)
        })
    }

    /// The name of a gid, if it has one.
    pub fn group_name(&self, gid: Gid) -> Option<String> {
        self.group_names.get(gid.0, || {
            let group = self.groups.iter().find(|(_, known)| *known == gid);
            let name = group.map(|(name, _)| name.clone());
            let name = name.or_else(|| account::group_name(gid))?;
            (self.group(&name).ok()? == gid).then_some(name)
        })
    }

    /// Adds the keys `user` and `group` to the JSON of a file. They are null for a number without a name.
    pub fn add_to_json(&self, json: &mut Value, attr: &Attr) {
        json["user"] = self.user_name(attr.uid).into();
        json["group"] = self.group_name(attr.gid).into();
    }
}

/// A file's owner and group for display: names where `owners` has them, and otherwise numbers.
pub fn owner_and_group(owners: Option<&Owners>, attr: &Attr) -> (String, String) {
    let user = owners.and_then(|owners| owners.user_name(attr.uid));
    let group = owners.and_then(|owners| owners.group_name(attr.gid));
    (
        user.unwrap_or_else(|| attr.uid.to_string()),
        group.unwrap_or_else(|| attr.gid.to_string()),
    )
}

fn primary_group(user: &User) -> Gid {
    user.gids.first().copied().unwrap_or(Gid(user.uid.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str, uid: u32) -> User {
        User {
            name: name.to_owned(),
            uid: Uid(uid),
            gids: vec![Gid(uid)],
            admin: false,
        }
    }

    fn shown(owners: &Owners, uid: u32, gid: u32) -> String {
        let attr = Attr {
            uid: Uid(uid),
            gid: Gid(gid),
            ..Attr::default()
        };
        let (user, group) = owner_and_group(Some(owners), &attr);
        format!("{user}:{group}")
    }

    #[test]
    fn cluster_names_come_first_then_local_names_then_numbers() {
        let owners = Owners::new(
            vec![user("anna", 70_001)],
            vec![("lab".into(), Gid(70_002))],
        );
        assert_eq!(shown(&owners, 70_001, 70_001), "anna:anna");
        assert_eq!(shown(&owners, 0, 70_002), "root:lab");
        assert_eq!(shown(&owners, 70_003, 70_003), "70003:70003");
        assert_eq!(owners.group("anna").unwrap(), Gid(70_001));
        assert!(owners.user("lab").is_err());
    }

    #[test]
    fn a_name_that_would_be_read_as_another_number_is_not_shown() {
        let owners = Owners::new(vec![user("root", 70_001), user("42", 70_002)], Vec::new());
        assert_eq!(shown(&owners, 0, 0), "0:0");
        assert_eq!(shown(&owners, 70_002, 70_001), "70002:root");
    }
}
