//! The keys and records of groups, gateways, removed accounts and revocations.
//!
//! | Family | Key | Record |
//! | --- | --- | --- |
//! | `revoked` | `ROLE/ID` | `RevokedRecord` |
//! | `system` | `accounts/changes` | the number of changes |
//! | `system` | `accounts/applied` | `AppliedRecord` |
//! | `system` | `accounts/gateway/NAME` | empty |
//! | `system` | `accounts/group/NAME` | `GroupRecord` |
//! | `system` | `accounts/removed_gid/` and the gid, big-endian | `GroupRecord` |
//! | `system` | `accounts/removed_uid/` and the uid, big-endian | `RemovedUserRecord` |

use crate::cluster::map_state::retirement;
use crate::engine::callers;
use crate::engine::txn::{Txn, load};
use crate::format::data_records::Present;
use crate::format::op_error::OpResult;
use crate::format::records::{NumberRecord, Record};
use quarry_common::identity::{Revocations, Role};
use quarry_common::ids::{Gid, Uid, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::account::{Accounts, Group, RemovedUser};
use quarry_common::{Error, Result};
use quarry_metaserver_store::{Family, KvRead, read_all};
use serde::{Deserialize, Serialize};

const CHANGES: &[u8] = b"accounts/changes";
const APPLIED: &[u8] = b"accounts/applied";
const GATEWAY: &[u8] = b"accounts/gateway/";
const GROUP: &[u8] = b"accounts/group/";
const REMOVED_GID: &[u8] = b"accounts/removed_gid/";
const REMOVED_UID: &[u8] = b"accounts/removed_uid/";

/// How many requests are remembered. A client retries within a second of a failover, so only the changes that other
/// admins make meanwhile count against this.
const APPLIED_MAX: usize = 256;

/// The latest revocation of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedRecord {
    /// Certificates that were issued at or before this time are refused.
    pub until: Nanos,
    /// The version of the command.
    pub at: Version,
}

impl Record for RevokedRecord {
    const WHAT: &'static str = "a revocation";
}

/// The numbers of the latest requests, oldest first.
#[derive(Default, Serialize, Deserialize)]
pub struct AppliedRecord(Vec<u64>);

impl Record for AppliedRecord {
    const WHAT: &'static str = "the latest account requests";
}

/// A group, or a removed one whose gid stays reserved.
#[derive(Serialize, Deserialize)]
pub struct GroupRecord(Group);

impl Record for GroupRecord {
    const WHAT: &'static str = "a group";
}

/// A removed user, whose uid stays reserved.
#[derive(Serialize, Deserialize)]
pub struct RemovedUserRecord(RemovedUser);

impl Record for RemovedUserRecord {
    const WHAT: &'static str = "a removed user";
}

fn named(prefix: &[u8], name: &str) -> Vec<u8> {
    [prefix, name.as_bytes()].concat()
}

fn numbered(prefix: &[u8], number: u32) -> Vec<u8> {
    [prefix, &number.to_be_bytes()].concat()
}

fn revoked_key(role: Role, id: &str) -> Vec<u8> {
    format!("{role}/{id}").into_bytes()
}

fn text(key: &[u8]) -> Result<&str> {
    str::from_utf8(key).map_err(|_| Error::malformed("an account key is not UTF-8"))
}

/// A counter that grows with every change of users, groups or revocations from feature level 2 on.
pub fn changes(state: &dyn KvRead) -> Result<u64> {
    let record: Option<NumberRecord> = load(state, Family::System, CHANGES)?;
    Ok(record.map_or(0, |record| record.0))
}

pub(super) fn count_change(txn: &mut Txn<'_>) -> OpResult<()> {
    let NumberRecord(count) = txn.get(Family::System, CHANGES)?.unwrap_or_default();
    txn.put(Family::System, CHANGES.to_vec(), &NumberRecord(count + 1));
    Ok(())
}

/// Advances the counter of [`changes`] by `count`.
pub(crate) fn count_changes(txn: &mut Txn<'_>, count: u64) -> OpResult<()> {
    let NumberRecord(before) = txn.get(Family::System, CHANGES)?.unwrap_or_default();
    txn.put(
        Family::System,
        CHANGES.to_vec(),
        &NumberRecord(before + count),
    );
    Ok(())
}

/// Whether a request is among the latest that were applied.
pub fn was_applied(state: &dyn KvRead, request: u64) -> Result<bool> {
    let record: Option<AppliedRecord> = load(state, Family::System, APPLIED)?;
    Ok(record.is_some_and(|record| record.0.contains(&request)))
}

pub(super) fn note_applied(txn: &mut Txn<'_>, request: u64) -> OpResult<()> {
    let AppliedRecord(mut requests) = txn.get(Family::System, APPLIED)?.unwrap_or_default();
    requests.push(request);
    requests.drain(..requests.len().saturating_sub(APPLIED_MAX));
    txn.put(Family::System, APPLIED.to_vec(), &AppliedRecord(requests));
    Ok(())
}

/// All revocations.
pub fn revocations(state: &dyn KvRead) -> Result<Revocations> {
    let mut all = Revocations::default();
    for role in Role::ALL {
        let prefix = revoked_key(role, "");
        read_all(state, Family::Revoked, &prefix, |key, value| {
            let until = RevokedRecord::from_bytes(value)?.until;
            all.insert(role, text(&key[prefix.len()..])?, until);
            Ok(())
        })?;
    }
    for server in retirement::removed_servers(state)? {
        all.insert_removed(server);
    }
    Ok(all)
}

fn revoked(state: &dyn KvRead, role: Role, id: &str) -> Result<Option<RevokedRecord>> {
    load(state, Family::Revoked, &revoked_key(role, id))
}

/// The time up to which a peer's certificates are revoked, if any are.
pub fn revoked_until(state: &dyn KvRead, role: Role, id: &str) -> Result<Option<Nanos>> {
    Ok(revoked(state, role, id)?.map(|record| record.until))
}

/// The version at which a peer was last revoked.
pub fn last_revoked(state: &dyn KvRead, role: Role, id: &str) -> Result<Option<Version>> {
    Ok(revoked(state, role, id)?.map(|record| record.at))
}

pub(super) fn put_revoked(txn: &mut Txn<'_>, role: Role, id: &str, record: &RevokedRecord) {
    txn.put(Family::Revoked, revoked_key(role, id), record);
}

/// Whether a user is a gateway.
pub fn is_gateway(state: &dyn KvRead, name: &str) -> Result<bool> {
    Ok(state.get(Family::System, &named(GATEWAY, name))?.is_some())
}

pub(super) fn set_gateway(txn: &mut Txn<'_>, name: &str, is_gateway: bool) {
    if is_gateway {
        txn.put(Family::System, named(GATEWAY, name), &Present)
    } else {
        txn.delete(Family::System, named(GATEWAY, name))
    }
}

/// The named groups, sorted by name.
pub fn groups(state: &dyn KvRead) -> Result<Vec<Group>> {
    read_all(state, Family::System, GROUP, |_, value| {
        Ok(GroupRecord::from_bytes(value)?.0)
    })
}

pub(super) fn put_group(txn: &mut Txn<'_>, group: Group) {
    txn.delete(Family::System, numbered(REMOVED_GID, group.gid.0));
    let key = named(GROUP, &group.name);
    txn.put(Family::System, key, &GroupRecord(group));
}

pub(super) fn retire_group(txn: &mut Txn<'_>, name: &str, gid: Gid) {
    txn.delete(Family::System, named(GROUP, name));
    let name = name.to_owned();
    let record = GroupRecord(Group { name, gid });
    txn.put(Family::System, numbered(REMOVED_GID, gid.0), &record);
}

pub(super) fn removed_user(txn: &Txn<'_>, uid: Uid) -> OpResult<Option<RemovedUser>> {
    let record = txn.get(Family::System, &numbered(REMOVED_UID, uid.0))?;
    Ok(record.map(|RemovedUserRecord(user)| user))
}

pub(super) fn retire_uid(txn: &mut Txn<'_>, user: RemovedUser) {
    let key = numbered(REMOVED_UID, user.uid.0);
    txn.put(Family::System, key, &RemovedUserRecord(user));
}

pub(super) fn release_uid(txn: &mut Txn<'_>, uid: Uid) {
    txn.delete(Family::System, numbered(REMOVED_UID, uid.0));
}

/// Everything about users and groups.
pub fn all(state: &dyn KvRead) -> Result<Accounts> {
    Ok(Accounts {
        users: callers::users(state)?,
        groups: groups(state)?,
        gateways: read_all(state, Family::System, GATEWAY, |key, _| {
            Ok(text(&key[GATEWAY.len()..])?.to_owned())
        })?,
        removed_users: read_all(state, Family::System, REMOVED_UID, |_, value| {
            Ok(RemovedUserRecord::from_bytes(value)?.0)
        })?,
        removed_gids: read_all(state, Family::System, REMOVED_GID, |_, value| {
            Ok(GroupRecord::from_bytes(value)?.0.gid)
        })?,
        revocations: revocations(state)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These bytes are on every metaserver's disk: a change needs a new record version.
    #[test]
    fn formats_are_pinned() {
        let (until, at) = (Nanos(3), Version(4));
        assert_eq!(RevokedRecord { until, at }.to_bytes(), b"\x01\x06\x04");
        assert_eq!(AppliedRecord(vec![7, 8]).to_bytes(), b"\x01\x02\x07\x08");
        let (name, gid, uid) = ("ann".to_owned(), Gid(5), Uid(6));
        let group = Group {
            name: name.clone(),
            gid,
        };
        assert_eq!(GroupRecord(group).to_bytes(), b"\x01\x03ann\x05");
        let user = RemovedUser {
            name,
            uid,
            at: until,
        };
        assert_eq!(RemovedUserRecord(user).to_bytes(), b"\x01\x03ann\x06\x06");
        assert_eq!(revoked_key(Role::Dataserver, "3"), b"dataserver/3");
        let key = numbered(REMOVED_UID, 258);
        assert_eq!(key, b"accounts/removed_uid/\0\0\x01\x02");
    }
}
