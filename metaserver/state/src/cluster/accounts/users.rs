//! Adds, revokes and removes users.

use super::{groups, import, records, roles};
use crate::cluster::map_state::users::{self, add_user};
use crate::engine::txn::Txn;
use crate::engine::{callers, level};
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use quarry_common::Code;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::{ADMIN_GROUP, RemovedUser};
use quarry_metaserver_store::Family;

/// The user with that name, or `NotFound`.
pub(super) fn find(txn: &Txn<'_>, name: &str) -> OpResult<User> {
    let user = callers::user(txn.state(), name).map_err(OpError::Broken)?;
    user.ok_or_else(|| OpError::Refused(users::unknown(name)))
}

/// Adds a user to the cluster and to named groups. The uid may be that of a removed user.
pub(super) fn add(txn: &mut Txn<'_>, user: User, groups: &[String]) -> OpResult<()> {
    let existing = callers::user(txn.state(), &user.name).map_err(OpError::Broken)?;
    if let Some(existing) = existing {
        return Err(OpError::Refused(users::name_taken(&existing)));
    }
    records::release_uid(txn, user.uid);
    let names = [user.name.clone()];
    add_user(txn, user)?;
    let mut groups = groups.iter();
    groups.try_for_each(|group| groups::add_members(txn, group, &names))
}

/// Takes the uid for a user that is being added. A client that is unaware of removed users picks their uids as free
/// ones, so only the same name gets such a uid this way.
pub(crate) fn claim_uid(txn: &mut Txn<'_>, user: &User) -> OpResult<()> {
    if level::of(txn)? < FeatureLevel::V2 {
        return Ok(());
    }
    super::check_not_machine(txn, &user.name)?;
    if let Some(removed) = records::removed_user(txn, user.uid)? {
        if removed.name != user.name {
            let text = format!(
                "uid {} belonged to the removed user '{}' and may still own files: choose another uid for '{}'",
                user.uid, removed.name, user.name
            );
            return Err(OpError::refused(Code::Exists, text));
        }
        records::release_uid(txn, user.uid);
    }
    records::count_change(txn)
}

/// Checks a request to revoke a user. Only admins who revoke their own can leave the cluster without a working admin.
pub(super) fn check_revocable(
    txn: &mut Txn<'_>,
    by: &str,
    name: &str,
    force: bool,
) -> OpResult<()> {
    find(txn, name)?;
    if by == name && !force {
        let text = format!(
            "this would revoke your own client file, and only another admin or 'quarry cert issue' on a \
             metaserver can give '{name}' a new one: repeat with --force if you are sure"
        );
        return Err(OpError::refused(Code::Busy, text));
    }
    Ok(())
}

/// Removes a user. The uid stays reserved, because it may own files.
pub(super) fn remove(txn: &mut Txn<'_>, by: &str, name: &str) -> OpResult<()> {
    let User { uid, admin, .. } = find(txn, name)?;
    txn.delete(Family::Users, keys::user(name));
    if admin {
        check_admin_remains(txn)?;
    }
    if by == name {
        let text = format!("'{name}' is your own user: ask another admin to remove it");
        return Err(OpError::refused(Code::Busy, text));
    }
    records::set_gateway(txn, name, false);
    roles::forget(txn, uid)?;
    import::forget(txn, uid)?;
    let removed = RemovedUser {
        name: name.to_owned(),
        uid,
        at: txn.time(),
    };
    records::retire_uid(txn, removed);
    Ok(())
}

/// Refuses a change that has left no admin. The caller rolls it back.
pub(super) fn check_admin_remains(txn: &Txn<'_>) -> OpResult<()> {
    let users = callers::users(txn.state()).map_err(OpError::Broken)?;
    if users.iter().any(|user| user.admin) {
        return Ok(());
    }
    let text = format!(
        "this would leave the cluster without an admin: add another one first with 'quarry group add-member {ADMIN_GROUP} NAME'"
    );
    Err(OpError::refused(Code::Busy, text))
}
