//! Applies changes to users, groups, access keys, revocations and read encryption.
//!
//! These requests have no session. Each carries a random number instead, and the state remembers the latest ones, so
//! that a retry does not fail or undo what happened in between.

mod access_keys;
mod groups;
mod import;
mod machines;
mod networks;
mod read_encryption;
mod records;
mod roles;
mod switches;
#[cfg(test)]
mod tests;
mod users;

pub(crate) use access_keys::remove_keys_before;
pub use access_keys::{AccessKeyRecord, access_keys};
use machines::check_not_machine;
pub use read_encryption::encrypts_reads;
pub(crate) use records::count_changes;
pub use records::{
    AppliedRecord, GroupRecord, RemovedUserRecord, RevokedRecord, all, changes, groups, is_gateway,
    last_revoked, revocations, revoked_until, was_applied,
};
pub(crate) use switches::set_switch;
pub(crate) use users::claim_uid;
#[doc(hidden)]
pub use {
    access_keys::key_limits, access_keys::masked_secret, import::imported, machines::machine,
    machines::machines, machines::unknown_token, roles::roles, switches::is_on,
};

use super::{certificates, rotation};
use crate::engine::txn::Txn;
use crate::format::op_error::{OpError, OpResult};
use quarry_common::identity::Role;
use quarry_common::ids::ServerId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::account::AccountChange;
use serde::{Deserialize, Serialize};

/// A change to users, groups, revocations or read encryption.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// An admin's request.
    Request {
        /// The number that its retries share.
        request: u64,
        /// The admin's name.
        by: String,
        /// The latest time that the leader's clocks show. A revocation covers certificates issued up to it.
        clock: Nanos,
        /// The change.
        change: AccountChange,
    },
    /// An admin switches the encryption of reads over TCP.
    ReadEncryption {
        /// The number that its retries share.
        request: u64,
        /// Whether to encrypt.
        on: bool,
    },
}

/// Applies a change, unless it was applied before.
pub fn apply(txn: &mut Txn<'_>, change: Change) -> OpResult<()> {
    let (Change::Request { request, .. } | Change::ReadEncryption { request, .. }) = change;
    if was_applied(txn.state(), request).map_err(OpError::Broken)? {
        return Ok(());
    }
    match change {
        Change::Request {
            by, clock, change, ..
        } => change_account(txn, &by, clock, change)?,
        Change::ReadEncryption { on, .. } => read_encryption::set(txn, on),
    }
    records::note_applied(txn, request)?;
    records::count_change(txn)
}

fn change_account(
    txn: &mut Txn<'_>,
    by: &str,
    clock: Nanos,
    change: AccountChange,
) -> OpResult<()> {
    match change {
        AccountChange::AddUser { user, groups } => users::add(txn, user, &groups)?,
        AccountChange::RevokeUser { name, force } => {
            users::check_revocable(txn, by, &name, force)?;
            access_keys::remove_all(txn, &name)?;
            revoke(txn, Role::User, &name, clock)?;
        }
        AccountChange::ImportRevocation { name, until } => {
            users::check_revocable(txn, by, &name, false)?;
            let earlier = revoked_until(txn.state(), Role::User, &name).map_err(OpError::Broken)?;
            if earlier < Some(until) {
                let at = txn.version();
                records::put_revoked(txn, Role::User, &name, &RevokedRecord { until, at });
            }
        }
        AccountChange::RemoveUser(name) => {
            users::remove(txn, by, &name)?;
            access_keys::remove_all(txn, &name)?;
            revoke(txn, Role::User, &name, clock)?;
        }
        AccountChange::AddGroup { name, gid } => groups::add(txn, &name, gid)?,
        AccountChange::RemoveGroup(name) => groups::remove(txn, &name)?,
        AccountChange::AddMembers { group, users } => groups::add_members(txn, &group, &users)?,
        AccountChange::RemoveMembers { group, users } => {
            groups::remove_members(txn, &group, &users)?
        }
        AccountChange::AddAccessKey { user, id } => access_keys::add(txn, user, id)?,
        AccountChange::AddLimitedKey { user, id, limits } => {
            access_keys::add_limited(txn, user, id, &limits)?
        }
        AccountChange::ImportKey {
            user,
            id,
            limits,
            secret,
        } => access_keys::import(txn, user, id, &limits, &secret)?,
        AccountChange::SetSwitch { switch, on } => set_switch(txn, switch, on),
        AccountChange::RemoveAccessKey { user, id } => access_keys::remove(txn, &user, &id)?,
        AccountChange::SetSuperuser { user, dirs } => roles::set_superuser(txn, &user, dirs)?,
        AccountChange::SetProxy { user, rule } => roles::set_proxy(txn, &user, rule)?,
        AccountChange::Import { groups, users } => import::import(txn, groups, users)?,
        AccountChange::Machine { name, change } => machines::change(txn, &name, clock, change)?,
        // The leader has checked what depends on the Raft group and on which disks are up.
        AccountChange::RevokeDataserver { id, .. } => {
            revoke(txn, Role::Dataserver, &id.to_string(), clock)?
        }
        AccountChange::RevokeMetaserver { id, .. } => {
            revoke(txn, Role::Metaserver, &id.to_string(), clock)?
        }
    }
    Ok(())
}

/// Revokes the certificates of a dataserver that is being removed.
pub(crate) fn revoke_dataserver(txn: &mut Txn<'_>, id: ServerId, clock: Nanos) -> OpResult<()> {
    revoke(txn, Role::Dataserver, &id.to_string(), clock)?;
    records::count_change(txn)
}

/// Revokes every certificate that a peer has.
fn revoke(txn: &mut Txn<'_>, role: Role, id: &str, clock: Nanos) -> OpResult<()> {
    // The clock alone is not enough: it may be behind the one that dated a certificate. One that was issued after an
    // earlier revocation is dated at least a nanosecond later.
    let earlier = revoked_until(txn.state(), role, id).map_err(OpError::Broken)?;
    let after_earlier = earlier.map(|until| Nanos(until.0.saturating_add(1)));
    let recorded = certificates::newest_issued(txn.state(), role, id).map_err(OpError::Broken)?;
    let known = after_earlier.into_iter().chain(recorded);
    let until = known.fold(clock.max(txn.time()), Nanos::max);
    let at = txn.version();
    records::put_revoked(txn, role, id, &RevokedRecord { until, at });
    match role {
        // A server knows the capability keys, and a receipt key.
        Role::Metaserver | Role::Dataserver => rotation::request(txn),
        Role::User | Role::Join => Ok(()),
    }
}
