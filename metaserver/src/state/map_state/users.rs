//! Stores users, with their names, uids and groups.

use super::homes;
use crate::kv::{Family, KvRead, read_all};
use crate::state::command::Reply;
use crate::state::data_records::UserRecord;
use crate::state::keys;
use crate::state::op_error::{OpError, OpResult};
use crate::state::records::Record;
use crate::state::txn::{Txn, load};
use quarry_common::ids::Gid;
use quarry_common::limits::GROUPS_MAX;
use quarry_common::wire::meta::User;
use quarry_common::{Code, Error, Result};

/// The limit on the length of a user name, as in Linux.
pub const USER_NAME_LEN_MAX: usize = 64;

/// All users, by name.
pub fn users(state: &dyn KvRead) -> Result<Vec<User>> {
    read_all(state, Family::Users, &[], |_, value| {
        Ok(UserRecord::from_bytes(value)?.0)
    })
}

/// The user of that name.
pub fn user(state: &dyn KvRead, name: &str) -> Result<Option<User>> {
    let record: Option<UserRecord> = load(state, Family::Users, &keys::user(name))?;
    Ok(record.map(|record| record.0))
}

/// Refuses with `Invalid` a name that can not stand in a certificate and a path.
pub fn check_name(name: &str) -> Result<()> {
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
            "invalid user name '{shown}': expected at most {USER_NAME_LEN_MAX} letters, digits, \
             '_', '-' and '.', not starting with '-' or '.'"
        ),
    ))
}

/// `AddUser`: does nothing when repeated.
///
/// # Errors
/// `Invalid` for the name or its groups, `Exists` if name, uid or directory are taken.
pub fn add_user(txn: &mut Txn<'_>, user: User) -> OpResult<Reply> {
    check_name(&user.name)?;
    let name = &user.name;
    if user.gids.len() > GROUPS_MAX {
        let text = format!(
            "user '{name}' has {} groups, the limit is {GROUPS_MAX}",
            user.gids.len()
        );
        return Err(Error::new(Code::Invalid, text).into());
    }
    for other in users(txn.state()).map_err(OpError::Broken)? {
        if other == user {
            return Ok(Reply::Nothing);
        }
        let taken = match (other.name == user.name, other.uid == user.uid) {
            (true, _) => format!(
                "user '{name}' already exists (uid {}): choose another name, or issue a new \
                 client file with 'quarry user renew {name}'",
                other.uid
            ),
            (_, true) => format!(
                "uid {} belongs to user '{}': choose another uid for '{name}'",
                user.uid, other.name
            ),
            _ => continue,
        };
        return Err(Error::new(Code::Exists, taken).into());
    }
    // Without a group, files belong to the group of the user's own number, as on Linux.
    let gid = user.gids.first().copied().unwrap_or(Gid(user.uid.0));
    homes::make_home(txn, name, user.uid, gid)?;
    txn.put(Family::Users, keys::user(name), &UserRecord(user.clone()));
    Ok(Reply::Nothing)
}
