//! Stores users, with their names, uids and groups.

use super::homes;
use crate::cluster::accounts;
use crate::engine::callers::users;
use crate::engine::txn::Txn;
use crate::format::data_records::UserRecord;
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::reply::Reply;
use quarry_common::ids::Gid;
use quarry_common::limits::GROUPS_MAX;
use quarry_common::wire::meta::User;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::Family;

/// The limit on the length of a user name, as in Linux.
pub const USER_NAME_LEN_MAX: usize = 64;

/// Stores a new or changed user.
pub(crate) fn put_user(txn: &mut Txn<'_>, user: User) {
    txn.put(Family::Users, keys::user(&user.name), &UserRecord(user));
}

/// The error for a name that no user has.
pub fn unknown(name: &str) -> Error {
    let text = format!(
        "there is no user '{}': 'quarry user list' lists them, 'quarry user add' adds one",
        name.escape_debug()
    );
    Error::new(Code::NotFound, text)
}

/// The error for adding a user with the name of `existing`.
pub(crate) fn name_taken(existing: &User) -> Error {
    let User { name, uid, .. } = existing;
    let text = format!(
        "user '{name}' already exists (uid {uid}): choose another name, or issue a new client file \
         with 'quarry user renew {name}'"
    );
    Error::new(Code::Exists, text)
}

/// Refuses with `Invalid` a name that cannot be part of a certificate and a path.
pub fn check_name(name: &str) -> Result<()> {
    check_name_of("user", name)
}

/// Like [`check_name`]. `what` is "user" or "group".
pub(crate) fn check_name_of(what: &str, name: &str) -> Result<()> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let first = name
        .bytes()
        .next()
        .is_some_and(|byte| !b".-".contains(&byte));
    if first && name.bytes().all(allowed) && name.len() <= USER_NAME_LEN_MAX {
        return Ok(());
    }
    let shown = name.escape_debug();
    Err(Error::new(
        Code::Invalid,
        format!(
            "invalid {what} name '{shown}': expected at most {USER_NAME_LEN_MAX} letters, digits, \
             '_', '-' and '.', not starting with '-' or '.'"
        ),
    ))
}

/// Refuses with `Invalid` a user in too many groups.
pub(crate) fn check_group_count(user: &User) -> Result<()> {
    let name = &user.name;
    let count = user.gids.len();
    if count <= GROUPS_MAX {
        return Ok(());
    }
    let text = format!("user '{name}' has {count} groups, the limit is {GROUPS_MAX}");
    Err(Error::new(Code::Invalid, text))
}

/// `AddUser`: does nothing when repeated.
///
/// # Errors
/// `Invalid` for the name or its groups, `Exists` if name, uid or directory are taken.
pub fn add_user(txn: &mut Txn<'_>, user: User) -> OpResult<Reply> {
    check_name(&user.name).map_err(OpError::Refused)?;
    check_group_count(&user).map_err(OpError::Refused)?;
    let name = &user.name;
    for other in users(txn.state()).map_err(OpError::Broken)? {
        if other == user {
            return Ok(Reply::Nothing);
        }
        if other.name == user.name {
            return Err(OpError::Refused(name_taken(&other)));
        }
        if other.uid == user.uid {
            let text = format!(
                "uid {} belongs to user '{}': choose another uid for '{name}'",
                user.uid, other.name
            );
            return Err(OpError::refused(Code::Exists, text));
        }
    }
    accounts::claim_uid(txn, &user)?;
    // Without a group, files belong to the group of the user's own number, as on Linux.
    let gid = user.gids.first().copied().unwrap_or(Gid(user.uid.0));
    homes::make_home(txn, name, user.uid, gid)?;
    put_user(txn, user);
    Ok(Reply::Nothing)
}
