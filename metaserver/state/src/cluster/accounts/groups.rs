//! Named groups and their members.
//!
//! A group is a name for a gid, and its members are the users that have the gid. The two built-in groups have no gid:
//! membership in them is the right to administer the cluster, or to act for users.

use super::records;
use super::users::{check_admin_remains, find};
use crate::cluster::map_state::users::{self, put_user};
use crate::engine::callers;
use crate::engine::txn::Txn;
use crate::format::op_error::{OpError, OpResult};
use quarry_common::Code;
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::{ADMIN_GROUP, GATEWAY_GROUP, Group};

/// Automatic gids start far above automatic uids, because each user's own group has the number of the uid.
const FIRST_GID: u32 = 10_000;

/// The meaning of a group name.
#[derive(Clone, Copy)]
enum Kind {
    Admins,
    Gateways,
    Named(Gid),
}

fn named(txn: &Txn<'_>) -> OpResult<Vec<Group>> {
    records::groups(txn.state()).map_err(OpError::Broken)
}

fn kind_of(txn: &Txn<'_>, name: &str) -> OpResult<Kind> {
    match name {
        ADMIN_GROUP => return Ok(Kind::Admins),
        GATEWAY_GROUP => return Ok(Kind::Gateways),
        _ => {}
    }
    let Some(group) = named(txn)?.into_iter().find(|group| group.name == name) else {
        let text = format!(
            "there is no group '{}': 'quarry group list' lists them, 'quarry group add' adds one",
            name.escape_debug()
        );
        return refuse(Code::NotFound, text);
    };
    Ok(Kind::Named(group.gid))
}

fn refuse<T>(code: Code, text: String) -> OpResult<T> {
    Err(OpError::refused(code, text))
}

/// Adds a group. Users that already have the gid become its members.
pub(super) fn add(txn: &mut Txn<'_>, name: &str, gid: Option<Gid>) -> OpResult<()> {
    users::check_name_of("group", name).map_err(OpError::Refused)?;
    if name.bytes().all(|byte| byte.is_ascii_digit()) {
        let text = format!("invalid group name '{name}': it would be taken for a gid");
        return refuse(Code::Invalid, text);
    }
    if [ADMIN_GROUP, GATEWAY_GROUP].contains(&name) {
        let text = format!("group '{name}' is built in: add users with 'quarry group add-member'");
        return refuse(Code::Exists, text);
    }
    let accounts = records::all(txn.state()).map_err(OpError::Broken)?;
    if let Some(other) = accounts.groups.iter().find(|group| group.name == name) {
        let gid = other.gid;
        let text = format!("group '{name}' already exists (gid {gid}): choose another name");
        return refuse(Code::Exists, text);
    }
    let mut automatic = (FIRST_GID..u32::MAX).map(Gid);
    let gid = gid.or_else(|| automatic.find(|gid| accounts.is_unused(*gid)));
    // chown(2) takes the highest gid to mean "unchanged".
    let Some(gid) = gid.filter(|gid| gid.0 != u32::MAX) else {
        let text = format!("group '{name}' needs a gid below {}", u32::MAX);
        return refuse(Code::Invalid, text);
    };
    if let Some(other) = accounts.group_of(gid) {
        let other = &other.name;
        let text = format!("gid {gid} belongs to group '{other}': choose another gid for '{name}'");
        return refuse(Code::Exists, text);
    }
    let name = name.to_owned();
    records::put_group(txn, Group { name, gid });
    Ok(())
}

/// Removes a group and takes its gid from all members.
pub(super) fn remove(txn: &mut Txn<'_>, name: &str) -> OpResult<()> {
    let Kind::Named(gid) = kind_of(txn, name)? else {
        let text = format!(
            "group '{name}' is built in and cannot be removed: remove users from it with 'quarry group remove-member'"
        );
        return refuse(Code::Invalid, text);
    };
    for user in callers::users(txn.state()).map_err(OpError::Broken)? {
        leave(txn, user, name, gid)?;
    }
    records::retire_group(txn, name, gid);
    Ok(())
}

/// Adds users to a group. Those that are members already stay so.
pub(super) fn add_members(txn: &mut Txn<'_>, group: &str, names: &[String]) -> OpResult<()> {
    let kind = kind_of(txn, group)?;
    for name in names {
        let mut user = find(txn, name)?;
        match kind {
            Kind::Admins => user.admin = true,
            Kind::Gateways => records::set_gateway(txn, name, true),
            Kind::Named(gid) if user.gids.contains(&gid) => {}
            Kind::Named(gid) => user.gids.push(gid),
        }
        users::check_group_count(&user).map_err(OpError::Refused)?;
        check_gateway(txn, &user)?;
        put_user(txn, user);
    }
    Ok(())
}

/// A gateway has only ordinary rights of its own.
fn check_gateway(txn: &Txn<'_>, user: &User) -> OpResult<()> {
    let name = &user.name;
    let is_gateway = records::is_gateway(txn.state(), name).map_err(OpError::Broken)?;
    if is_gateway && (user.admin || user.uid == Uid(0)) {
        let text = format!(
            "'{name}' cannot be a gateway and also be an admin or have uid 0: use a separate user for the gateway"
        );
        return refuse(Code::Invalid, text);
    }
    Ok(())
}

/// Removes users from a group. Those that are not members are left as they are.
pub(super) fn remove_members(txn: &mut Txn<'_>, group: &str, names: &[String]) -> OpResult<()> {
    let kind = kind_of(txn, group)?;
    for name in names {
        let mut user = find(txn, name)?;
        match kind {
            Kind::Admins => {
                user.admin = false;
                put_user(txn, user);
                check_admin_remains(txn)?;
            }
            Kind::Gateways => records::set_gateway(txn, name, false),
            Kind::Named(gid) => leave(txn, user, group, gid)?,
        }
    }
    Ok(())
}

/// Takes a gid from a user. If it was the primary group, the user's own group takes its place: promoting the next one
/// would share the user's new files with its members.
fn leave(txn: &mut Txn<'_>, mut user: User, group: &str, gid: Gid) -> OpResult<()> {
    if !user.gids.contains(&gid) {
        return Ok(());
    }
    let was_primary = user.gids.first() == Some(&gid);
    user.gids.retain(|other| *other != gid);
    if was_primary {
        let own = Gid(user.uid.0);
        let is_named = named(txn)?.iter().any(|group| group.gid == own);
        if is_named && !user.gids.contains(&own) {
            let name = &user.name;
            let text = format!(
                "'{group}' is the primary group of user '{name}', who has no unnamed group {own} to fall back to: \
                 remove the user, and add it again with another --gid"
            );
            return refuse(Code::Busy, text);
        }
        user.gids.retain(|other| *other != own);
        user.gids.insert(0, own);
    }
    put_user(txn, user);
    Ok(())
}
