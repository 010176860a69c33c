//! Adds and updates a batch of accounts from a directory service. `accounts/imported` records which ones those are.

use super::records;
use crate::cluster::map_state::users::{check_group_count, check_name, check_name_of, put_user};
use crate::engine::txn::{Txn, load};
use crate::engine::{callers, level};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use quarry_common::ids::Uid;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::{ADMIN_GROUP, GATEWAY_GROUP, Group};
use quarry_common::wire::meta::roles::{Imported, USERS_MAX};
use quarry_common::{Code, Result};
use quarry_metaserver_store::{Family, KvRead};
use std::collections::{BTreeMap, BTreeSet};

const KEY: &[u8] = b"accounts/imported";

impl Record for Imported {
    const WHAT: &'static str = "the imported accounts";
}

/// The users and groups that were imported.
#[doc(hidden)]
pub fn imported(state: &dyn KvRead) -> Result<Imported> {
    Ok(load(state, Family::System, KEY)?.unwrap_or_default())
}

fn conflict(what: &str, name: &str) -> OpError {
    let text = format!("cannot import {what} '{name}': its name or id belongs to another account");
    OpError::refused(Code::Exists, text)
}

/// An existing user keeps its uid and gets the new groups. No home directories are created.
pub(super) fn import(txn: &mut Txn<'_>, groups: Vec<Group>, users: Vec<User>) -> OpResult<()> {
    let old = records::all(txn.state()).map_err(OpError::Broken)?;
    let mut marks = imported(txn.state()).map_err(OpError::Broken)?;
    let (mut names, mut gids): (BTreeSet<_>, BTreeSet<_>) = old
        .groups
        .into_iter()
        .map(|group| (group.name, group.gid))
        .unzip();
    names.extend([ADMIN_GROUP, GATEWAY_GROUP].map(str::to_owned));
    for group in groups {
        check_name_of("group", &group.name).map_err(OpError::Refused)?;
        if !names.insert(group.name.clone()) || !gids.insert(group.gid) {
            return Err(conflict("group", &group.name));
        }
        marks.groups.insert(group.gid);
        records::put_group(txn, group);
    }
    let mut uids: BTreeSet<Uid> = old.users.iter().map(|user| user.uid).collect();
    let mut known: BTreeMap<_, _> = old
        .users
        .into_iter()
        .map(|user| (user.name, (user.uid, user.admin)))
        .collect();
    for user in users {
        check_name(&user.name).map_err(OpError::Refused)?;
        check_group_count(&user).map_err(OpError::Refused)?;
        match known.insert(user.name.clone(), (user.uid, false)) {
            Some(existing) if existing == (user.uid, false) => {}
            None if uids.insert(user.uid) => {
                super::claim_uid(txn, &user)?;
                marks.users.insert(user.uid);
            }
            _ => return Err(conflict("user", &user.name)),
        }
        // A group whose name Quarry cannot store is still imported, as a number.
        let is_unnamed = |gid: &&_| !gids.contains(*gid);
        if marks.users.contains(&user.uid) {
            marks.groups.extend(user.gids.iter().filter(is_unnamed));
        }
        // A later import must be able to withdraw a membership, even if the directory has deleted the group by then.
        if level::of(txn)? >= FeatureLevel::V4 {
            let old = callers::user(txn.state(), &user.name).map_err(OpError::Broken)?;
            let held = old.map(|old| old.gids).unwrap_or_default();
            marks
                .groups
                .extend(user.gids.iter().filter(|gid| !held.contains(gid)));
        }
        put_user(
            txn,
            User {
                admin: false,
                ..user
            },
        );
    }
    if uids.len().max(gids.len()) > USERS_MAX {
        let text = format!("an import is limited to {USERS_MAX} users and as many groups");
        return Err(OpError::refused(Code::TooBig, text));
    }
    txn.put(Family::System, KEY.to_vec(), &marks);
    Ok(())
}

/// Forgets that a removed user was imported.
pub(super) fn forget(txn: &mut Txn<'_>, uid: Uid) -> OpResult<()> {
    let mut marks = imported(txn.state()).map_err(OpError::Broken)?;
    if marks.users.remove(&uid) {
        txn.put(Family::System, KEY.to_vec(), &marks);
    }
    Ok(())
}
