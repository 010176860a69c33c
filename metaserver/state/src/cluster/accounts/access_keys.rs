//! Adds and removes the access keys of S3 clients.
//!
//! A key is the record `accounts/key/ID` in the family `system`. Its secret is not stored: the leader derives it from the
//! record and the key of the certificate authority. Its limits, if any, are the record `accounts/limits/ID`.
//! An imported key also has `accounts/masked/ID`: its secret, masked with the key of the authority.

use super::users;
use crate::engine::txn::{Txn, load};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use quarry_common::ids::Version;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::account::{
    ACCESS_KEY_ID_LEN, ACCESS_KEYS_MAX, AccessKey, KeyLimits, LimitsByKey, SecretKey,
};
use quarry_common::{Code, Result};
use quarry_metaserver_store::{Family, KvRead, read_all};
use serde::{Deserialize, Serialize};

const PREFIX: &[u8] = b"accounts/key/";
const MASKED_PREFIX: &[u8] = b"accounts/masked/";
const LIMITS_PREFIX: &[u8] = b"accounts/limits/";

/// The bytes of the prefixes of all keys, which must fit into one keyring.
const PREFIXES_LEN_MAX: usize = 1 << 20;

/// An access key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKeyRecord {
    /// The key's id, user and creation time.
    pub key: AccessKey,
    /// The version of the command that added it. An id that is used again therefore has another secret.
    pub added: Version,
}

impl Record for AccessKeyRecord {
    const WHAT: &'static str = "an access key";
}

fn state_key(id: &str) -> Vec<u8> {
    [PREFIX, id.as_bytes()].concat()
}

impl Record for KeyLimits {
    const WHAT: &'static str = "the limits of an access key";
}

fn limits_key(id: &str) -> Vec<u8> {
    [LIMITS_PREFIX, id.as_bytes()].concat()
}

/// The limits of all keys that have any.
pub fn key_limits(state: &dyn KvRead) -> Result<LimitsByKey> {
    let all = read_all(state, Family::System, LIMITS_PREFIX, |key, value| {
        let id = String::from_utf8_lossy(&key[LIMITS_PREFIX.len()..]).into_owned();
        Ok((id, KeyLimits::from_bytes(value)?))
    })?;
    Ok(all.into_iter().collect())
}

/// All access keys, sorted by id.
pub fn access_keys(state: &dyn KvRead) -> Result<Vec<AccessKeyRecord>> {
    read_all(state, Family::System, PREFIX, |_, value| {
        AccessKeyRecord::from_bytes(value)
    })
}

pub(super) fn add(txn: &mut Txn<'_>, user: String, id: String) -> OpResult<()> {
    let is_allowed = |byte: u8| byte.is_ascii_uppercase() || byte.is_ascii_digit();
    if id.len() != ACCESS_KEY_ID_LEN || !id.bytes().all(is_allowed) {
        let text =
            format!("invalid access key: expected {ACCESS_KEY_ID_LEN} capital letters and digits");
        return Err(OpError::refused(Code::Invalid, text));
    }
    users::find(txn, &user)?;
    let existing = access_keys(txn.state()).map_err(OpError::Broken)?;
    if existing.iter().any(|record| record.key.id == id) {
        let text = format!("access key {id} already exists");
        return Err(OpError::refused(Code::Exists, text));
    }
    if existing.len() >= ACCESS_KEYS_MAX {
        let text = format!(
            "a cluster is limited to {ACCESS_KEYS_MAX} access keys: remove some with 'quarry user key remove'"
        );
        return Err(OpError::refused(Code::TooBig, text));
    }
    let created = txn.time();
    let record = AccessKeyRecord {
        key: AccessKey { id, user, created },
        added: txn.version(),
    };
    txn.put(Family::System, state_key(&record.key.id), &record);
    Ok(())
}

pub(super) fn add_limited(
    txn: &mut Txn<'_>,
    user: String,
    id: String,
    limits: &KeyLimits,
) -> OpResult<()> {
    let existing = key_limits(txn.state()).map_err(OpError::Broken)?;
    let prefixes = existing
        .values()
        .chain([limits])
        .flat_map(|limits| &limits.prefix);
    if prefixes.map(String::len).sum::<usize>() > PREFIXES_LEN_MAX {
        let text = format!(
            "the prefixes of all access keys are limited to {PREFIXES_LEN_MAX} bytes: remove some with 'quarry user key remove'"
        );
        return Err(OpError::refused(Code::TooBig, text));
    }
    let key = limits_key(&id);
    add(txn, user, id)?;
    txn.put(Family::System, key, limits);
    Ok(())
}

impl Record for SecretKey {
    const WHAT: &'static str = "the masked secret of an access key";
}

fn masked_key(id: &str) -> Vec<u8> {
    [MASKED_PREFIX, id.as_bytes()].concat()
}

/// The masked secret of a key, if it was imported.
pub fn masked_secret(state: &dyn KvRead, id: &str) -> Result<Option<SecretKey>> {
    load(state, Family::System, &masked_key(id))
}

pub(super) fn import(
    txn: &mut Txn<'_>,
    user: String,
    id: String,
    limits: &KeyLimits,
    masked: &SecretKey,
) -> OpResult<()> {
    let key = masked_key(&id);
    if *limits == KeyLimits::default() {
        add(txn, user, id)?
    } else {
        add_limited(txn, user, id, limits)?
    }
    txn.put(Family::System, key, masked);
    Ok(())
}

fn delete(txn: &mut Txn<'_>, id: &str) -> OpResult<()> {
    for key in [limits_key(id), masked_key(id)] {
        if txn.get_bytes(Family::System, &key)?.is_some() {
            txn.delete(Family::System, key);
        }
    }
    txn.delete(Family::System, state_key(id));
    Ok(())
}

pub(crate) fn remove_keys_before(txn: &mut Txn<'_>, time: Nanos) -> OpResult<()> {
    let records = access_keys(txn.state()).map_err(OpError::Broken)?;
    for record in records.iter().filter(|record| record.key.created < time) {
        delete(txn, &record.key.id)?;
    }
    super::records::count_change(txn)
}

pub(super) fn remove(txn: &mut Txn<'_>, user: &str, id: &str) -> OpResult<()> {
    users::find(txn, user)?;
    let record: Option<AccessKeyRecord> = txn.get(Family::System, &state_key(id))?;
    if record.is_none_or(|record| record.key.user != user) {
        let text = format!(
            "user '{user}' has no access key '{}': 'quarry user key list' lists them",
            id.escape_debug()
        );
        return Err(OpError::refused(Code::NotFound, text));
    }
    delete(txn, id)
}

pub(super) fn remove_all(txn: &mut Txn<'_>, user: &str) -> OpResult<()> {
    let records = access_keys(txn.state()).map_err(OpError::Broken)?;
    for record in records.iter().filter(|record| record.key.user == user) {
        delete(txn, &record.key.id)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::time::Nanos;

    /// These bytes are on every metaserver's disk: a change needs a new record version.
    #[test]
    fn the_format_is_pinned() {
        let key = AccessKey {
            id: "QK".to_owned(),
            user: "ann".to_owned(),
            created: Nanos(3),
        };
        let added = Version(4);
        let record = AccessKeyRecord { key, added };
        assert_eq!(record.to_bytes(), b"\x01\x02QK\x03ann\x06\x04");
        assert_eq!(state_key("QK"), b"accounts/key/QK");
    }
}
