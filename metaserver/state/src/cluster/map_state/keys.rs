//! The secret keys that sign capabilities, and those with which dataservers sign receipts.

use crate::cluster::rotation;
use crate::engine::txn::{Txn, load};
use crate::format::data_records::SecretRecord;
use crate::format::keys::{self, SecretKey, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use crate::format::reply::Reply;
use quarry_common::ids::{KeyNumber, ServerId};
use quarry_common::token::Key;
use quarry_common::wire::meta::admin::Keys;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use std::ops::ControlFlow;

/// The secrets with the same purpose as `first`, in order from that number on.
fn scan(state: &dyn KvRead, first: SecretKey) -> Result<Vec<SecretRecord>> {
    let from = keys::secret(first);
    let mut found = Vec::new();
    let to = after_prefix(&from[..1]);
    try_scan(state, Family::Secrets, &from, to.as_deref(), |_, value| {
        found.push(SecretRecord::from_bytes(value)?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// All capability keys that may be in use, the newest last.
pub fn capability_keys(state: &dyn KvRead) -> Result<Vec<Key>> {
    let found = scan(state, SecretKey::Capability(KeyNumber(0)))?;
    Ok(found.into_iter().map(|record| record.key).collect())
}

/// The secrets of one dataserver.
pub fn keys_of(state: &dyn KvRead, server: ServerId) -> Result<Keys> {
    keys_with_hint(state, server, KeyNumber(0))
}

/// Like [`keys_of`], but without a scan of all dataservers' keys if `hint` is the number of its current receipt key.
#[doc(hidden)]
pub fn keys_with_hint(state: &dyn KvRead, server: ServerId, hint: KeyNumber) -> Result<Keys> {
    let capability = capability_keys(state)?;
    // Lower numbers are retired. From this one on, a dataserver has one key.
    let first = rotation::stored(state)?.map_or(KeyNumber(0), |record| record.receipts_from);
    let mut receipt = receipt_key(state, server, hint)?.filter(|_| hint >= first);
    if receipt.is_none() {
        let mut all = scan(state, SecretKey::Receipt(first))?.into_iter();
        let own = all.rfind(|record| record.server == Some(server));
        receipt = own.map(|record| record.key);
    }
    Ok(Keys {
        capability,
        receipt,
    })
}

/// The receipt key with this number, if it belongs to the dataserver.
pub fn receipt_key(state: &dyn KvRead, server: ServerId, number: KeyNumber) -> Result<Option<Key>> {
    let found: Option<SecretRecord> = load(
        state,
        Family::Secrets,
        &keys::secret(SecretKey::Receipt(number)),
    )?;
    Ok(found
        .filter(|record| record.server == Some(server))
        .map(|record| record.key))
}

/// Gives a dataserver a receipt key with this secret, unless it has one.
pub(super) fn ensure_receipt_key(
    txn: &mut Txn<'_>,
    server: ServerId,
    secret: [u8; 32],
) -> OpResult<()> {
    if keys_of(txn.state(), server)
        .map_err(OpError::Broken)?
        .receipt
        .is_some()
    {
        return Ok(());
    }
    add_receipt_key(txn, server, secret)
}

/// The number that the next receipt key gets.
pub(crate) fn next_receipt_key(txn: &Txn<'_>) -> OpResult<KeyNumber> {
    let next = txn.number(SystemKey::NextReceiptKey)?.max(1);
    let used_up = |_| Error::new(Code::ClusterFull, "all receipt key numbers are used up");
    Ok(KeyNumber(
        u32::try_from(next)
            .map_err(used_up)
            .map_err(OpError::Refused)?,
    ))
}

/// Gives a dataserver a new receipt key.
pub(crate) fn add_receipt_key(
    txn: &mut Txn<'_>,
    server: ServerId,
    secret: [u8; 32],
) -> OpResult<()> {
    let number = next_receipt_key(txn)?;
    txn.set_number(SystemKey::NextReceiptKey, u64::from(number.0) + 1);
    let record = SecretRecord {
        key: Key { number, secret },
        server: Some(server),
    };
    txn.put(
        Family::Secrets,
        keys::secret(SecretKey::Receipt(number)),
        &record,
    );
    Ok(())
}

/// Deletes the receipt keys with lower numbers than `below`.
pub(crate) fn forget_receipt_keys(txn: &mut Txn<'_>, below: KeyNumber) -> OpResult<()> {
    let all = scan(txn.state(), SecretKey::Receipt(KeyNumber(0))).map_err(OpError::Broken)?;
    let numbers = all.into_iter().map(|record| record.key.number);
    for number in numbers.take_while(|number| *number < below) {
        txn.delete(Family::Secrets, keys::secret(SecretKey::Receipt(number)));
    }
    Ok(())
}

/// Stores a capability key.
pub(crate) fn put_capability_key(txn: &mut Txn<'_>, key: Key) {
    let number = key.number;
    txn.put(
        Family::Secrets,
        keys::secret(SecretKey::Capability(number)),
        &SecretRecord { key, server: None },
    );
}

/// `AddCapabilityKey`: does nothing when repeated.
pub fn add_capability_key(txn: &mut Txn<'_>, key: Key, forget_below: KeyNumber) -> OpResult<Reply> {
    let known = capability_keys(txn.state()).map_err(OpError::Broken)?;
    if known.last() != Some(&key) {
        let next = known
            .last()
            .map_or(1, |last| last.number.0.saturating_add(1));
        if key.number.0 != next {
            let text = format!(
                "the next capability key must have number {next}, not {}",
                key.number
            );
            return Err(OpError::refused(Code::Invalid, text));
        }
        put_capability_key(txn, key.clone());
    }
    for old in known
        .iter()
        .filter(|old| old.number < forget_below && old.number != key.number)
    {
        txn.delete(
            Family::Secrets,
            keys::secret(SecretKey::Capability(old.number)),
        );
    }
    Ok(Reply::Nothing)
}
