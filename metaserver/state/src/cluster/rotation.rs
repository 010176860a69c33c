//! Rotates the capability and receipt keys.
//!
//! A rotation has three steps. `Add` stores a new capability key and a new receipt key for each dataserver, which
//! heartbeat replies distribute. `Activate` lets the leader sign with the new capability key and retires the older
//! keys. They still verify until `Forget` deletes them.

use super::map_state::{self, keys as secrets};
use crate::engine::txn::{self, Txn};
use crate::format::keys::{self, SecretKey, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{InodeRecord, Record};
use quarry_common::ids::{InodeId, KeyNumber, ServerId};
use quarry_common::limits::CAPABILITY_LIFE;
use quarry_common::time::Nanos;
use quarry_common::token::Key;
use quarry_common::{Code, Result};
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a retired capability key is kept: until its capabilities have expired, also by a clock that is an hour
/// behind.
const CAPABILITY_KEY_KEPT: Duration = CAPABILITY_LIFE.saturating_add(Duration::from_secs(3600));

/// How long a retired receipt key is kept. Receipts do not expire, and an upload from a slow pipe commits them only at
/// its end.
const RECEIPT_KEY_KEPT: Duration = Duration::from_secs(30 * 24 * 3600);

/// A change to the capability and receipt keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Asks the leader to rotate the keys soon.
    Request,
    /// Stores new keys.
    Add {
        /// The capability key. Its number must be the next one.
        capability: Key,
        /// The secret of a receipt key for every dataserver.
        receipts: BTreeMap<ServerId, [u8; 32]>,
    },
    /// Starts signing with this capability key, if it is the newest.
    Activate(KeyNumber),
    /// Deletes the retired keys that are no longer needed at this time.
    Forget(Nanos),
}

/// `system`: the progress of key rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationRecord {
    /// The key that signs new capabilities.
    pub signing: KeyNumber,
    /// Since when it does.
    pub since: Nanos,
    /// The newest capability key. It differs from `signing` while it is being distributed.
    pub newest: KeyNumber,
    /// Every dataserver's current receipt key has at least this number.
    pub receipts_from: KeyNumber,
    /// Whether a rotation was requested.
    pub requested: bool,
    /// The keys that earlier rotations replaced, the oldest first.
    pub retired: Vec<Retired>,
}

impl Record for RotationRecord {
    const WHAT: &'static str = "the state of key rotation";
}

/// The keys that one rotation replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retired {
    /// When they were replaced.
    pub at: Nanos,
    /// The capability key, until it is deleted.
    pub capability: Option<KeyNumber>,
    /// The receipt keys have lower numbers than this.
    pub receipts_below: KeyNumber,
}

impl Retired {
    fn is_older_than(&self, age: Duration, now: Nanos) -> bool {
        now.since(self.at) >= age
    }
}

impl RotationRecord {
    /// The capability keys that dataservers accept, the oldest first.
    pub fn accepted(&self) -> Vec<KeyNumber> {
        let retired = self.retired.iter().filter_map(|retired| retired.capability);
        let mut all: Vec<KeyNumber> = retired.chain([self.signing, self.newest]).collect();
        all.dedup();
        all
    }

    /// Whether `Forget(now)` would delete a key.
    pub fn can_forget(&self, now: Nanos) -> bool {
        self.retired.iter().any(|retired| match retired.capability {
            Some(_) => retired.is_older_than(CAPABILITY_KEY_KEPT, now),
            None => retired.is_older_than(RECEIPT_KEY_KEPT, now),
        })
    }
}

/// The stored record, which exists only from feature level 2 on.
pub fn stored(state: &dyn KvRead) -> Result<Option<RotationRecord>> {
    txn::load(state, Family::System, &keys::system(SystemKey::Rotation))
}

/// The progress of key rotation. Before the first rotation, the keys are as old as the root directory.
pub fn load(state: &dyn KvRead) -> Result<RotationRecord> {
    if let Some(record) = stored(state)? {
        return Ok(record);
    }
    let root: Option<InodeRecord> = txn::load(state, Family::Inodes, &keys::inode(InodeId::ROOT))?;
    let newest = secrets::capability_keys(state)?.pop();
    let newest = newest.map_or(KeyNumber(0), |key| key.number);
    Ok(RotationRecord {
        signing: newest,
        since: root.map_or(Nanos(0), |root| root.btime),
        newest,
        receipts_from: KeyNumber(0),
        requested: false,
        retired: Vec::new(),
    })
}

/// The key that signs new capabilities. `None` before the bootstrap.
pub fn signing_key(state: &dyn KvRead) -> Result<Option<Key>> {
    let signing = load(state)?.signing;
    let mut all = secrets::capability_keys(state)?.into_iter();
    Ok(all.find(|key| key.number == signing))
}

/// Asks the leader to rotate the keys soon, because someone who knows them is no longer trusted.
pub fn request(txn: &mut Txn<'_>) -> OpResult<()> {
    apply(txn, Change::Request)
}

/// Applies a change.
///
/// # Errors
/// `Changed` if an `Add` was prepared for other keys or dataservers than the current ones.
pub fn apply(txn: &mut Txn<'_>, change: Change) -> OpResult<()> {
    map_state::check_begun(txn)?;
    let mut record = load(txn.state()).map_err(OpError::Broken)?;
    match change {
        Change::Request => record.requested = true,
        Change::Add {
            capability,
            receipts,
        } => add(txn, &mut record, capability, &receipts)?,
        Change::Activate(number) => activate(&mut record, number, txn.time()),
        Change::Forget(now) => forget(txn, &mut record, now)?,
    }
    txn.put(Family::System, keys::system(SystemKey::Rotation), &record);
    Ok(())
}

/// Replaces all keys at once, so that nothing signed with an earlier one is valid.
pub(super) fn replace_all(txn: &mut Txn<'_>, seed: [u8; 32]) -> OpResult<()> {
    let mut record = load(txn.state()).map_err(OpError::Broken)?;
    let number = KeyNumber(record.newest.0.saturating_add(1));
    let seed = Key {
        number,
        secret: seed,
    };
    let topology = map_state::topology(txn)?;
    let receipts = topology
        .servers
        .keys()
        .map(|id| (*id, seed.derive(&id.0.to_be_bytes())));
    let secret = seed.derive(b"capability");
    super::copies::clear(txn, Family::Secrets, b"")?;
    record.signing = record.newest;
    add(
        txn,
        &mut record,
        Key { number, secret },
        &receipts.collect(),
    )?;
    activate(&mut record, number, txn.time());
    record.retired.clear();
    txn.put(Family::System, keys::system(SystemKey::Rotation), &record);
    Ok(())
}

fn add(
    txn: &mut Txn<'_>,
    record: &mut RotationRecord,
    capability: Key,
    receipts: &BTreeMap<ServerId, [u8; 32]>,
) -> OpResult<()> {
    let is_next = record.newest == record.signing
        && record.newest.0.checked_add(1) == Some(capability.number.0);
    if !is_next || !map_state::topology(txn)?.servers.keys().eq(receipts.keys()) {
        let text = "the keys or the dataservers changed while new keys were being prepared";
        return Err(OpError::refused(Code::Changed, text));
    }
    (record.newest, record.requested) = (capability.number, false);
    record.receipts_from = secrets::next_receipt_key(txn)?;
    secrets::put_capability_key(txn, capability);
    for (server, secret) in receipts {
        secrets::add_receipt_key(txn, *server, *secret)?;
    }
    Ok(())
}

fn activate(record: &mut RotationRecord, number: KeyNumber, now: Nanos) {
    if number != record.newest || number == record.signing {
        return;
    }
    // Keys that were retired while the clocks were ahead would be kept until that time comes.
    for retired in &mut record.retired {
        retired.at = retired.at.min(now);
    }
    record.retired.push(Retired {
        at: now,
        capability: Some(record.signing),
        receipts_below: record.receipts_from,
    });
    (record.signing, record.since) = (number, now);
}

fn forget(txn: &mut Txn<'_>, record: &mut RotationRecord, now: Nanos) -> OpResult<()> {
    for retired in &mut record.retired {
        if retired.is_older_than(CAPABILITY_KEY_KEPT, now)
            && let Some(number) = retired.capability.take()
        {
            txn.delete(Family::Secrets, keys::secret(SecretKey::Capability(number)));
        }
        if retired.is_older_than(RECEIPT_KEY_KEPT, now) {
            secrets::forget_receipt_keys(txn, retired.receipts_below)?;
        }
    }
    let is_kept = |retired: &Retired| !retired.is_older_than(RECEIPT_KEY_KEPT, now);
    record.retired.retain(is_kept);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::map_state::keys;
    use crate::machine::command::Action;
    use crate::testing::data::{commit, new_disk, registration};
    use crate::testing::{World, on_both, refusal, root};
    use quarry_common::ids::ChunkId;

    fn add(number: u32, servers: u32) -> Action {
        let secret = |server: u32| (ServerId(server), [(10 * number + server) as u8; 32]);
        Action::Rotate(Change::Add {
            capability: Key {
                number: KeyNumber(number),
                secret: [number as u8; 32],
            },
            receipts: (1..=servers).map(secret).collect(),
        })
    }

    fn change(world: &mut World, change: Change) {
        world.act(Action::Rotate(change)).unwrap();
    }

    /// The signing key, and the capability keys that a dataserver receives.
    fn numbers(world: &World) -> (u32, Vec<u32>) {
        let sent = keys::keys_of(&*world.kv, ServerId(1)).unwrap();
        for hint in (0..20).map(KeyNumber) {
            let hinted = keys::keys_with_hint(&*world.kv, ServerId(1), hint).unwrap();
            assert_eq!(hinted.receipt, sent.receipt, "no retired or foreign key");
        }
        let sent: Vec<KeyNumber> = sent.capability.iter().map(|key| key.number).collect();
        assert_eq!(sent, load(&*world.kv).unwrap().accepted());
        let signing = signing_key(&*world.kv).unwrap().unwrap();
        (signing.number.0, sent.iter().map(|key| key.0).collect())
    }

    /// Applies `Forget` for a time `age` after the last rotation. Returns whether it was expected to delete a key.
    fn forget_after(world: &mut World, age: Duration) -> bool {
        let record = load(&*world.kv).unwrap();
        let now = Nanos(record.since.0 + age.as_nanos() as i64);
        change(world, Change::Forget(now));
        record.can_forget(now)
    }

    #[test]
    fn a_capability_key_is_distributed_before_it_signs_and_outlives_its_capabilities() {
        on_both(|world| {
            world.add_disks(3);
            assert_eq!(numbers(world), (1, vec![1]));
            world.act(add(2, 3)).unwrap();
            assert_eq!(numbers(world), (1, vec![1, 2]));
            for _ in 0..2 {
                change(world, Change::Activate(KeyNumber(2)));
                assert_eq!(numbers(world), (2, vec![1, 2]));
            }
            assert!(!forget_after(world, CAPABILITY_LIFE));
            assert_eq!(numbers(world), (2, vec![1, 2]));
            assert!(forget_after(world, CAPABILITY_KEY_KEPT));
            assert_eq!(numbers(world), (2, vec![2]));
        });
    }

    #[test]
    fn a_receipt_from_before_a_rotation_commits_until_its_key_is_forgotten() {
        on_both(|world| {
            world.add_disks(3);
            let first = world.grant(10).first;
            let inode = world.put(InodeId::ROOT, "f", b"").inode;
            let old = [0, 1].map(|at| world.receipt(ChunkId(first.0 + at), 5));
            world.act(add(2, 3)).unwrap();
            change(world, Change::Activate(KeyNumber(2)));
            let new = world.receipt(ChunkId(first.0 + 2), 5);
            assert!(new.macs.iter().all(|mac| mac.key > KeyNumber(3)));
            let [early, late] = old;
            forget_after(world, RECEIPT_KEY_KEPT - Duration::from_secs(1));
            world.op(&root(), commit(inode, 0, 5, early)).unwrap();
            assert!(forget_after(world, RECEIPT_KEY_KEPT));
            let refused = world.op(&root(), commit(inode, 0, 5, late)).unwrap_err();
            assert_eq!(refused.code, Code::BadReceipt);
            world.op(&root(), commit(inode, 0, 5, new)).unwrap();
            assert_eq!(load(&*world.kv).unwrap().retired, []);
        });
    }

    #[test]
    fn new_keys_are_refused_unless_they_are_next_and_cover_every_dataserver() {
        let world = &mut World::in_memory();
        world.add_disks(3);
        assert_eq!(refusal(world.act(add(2, 2))), Code::Changed);
        assert_eq!(refusal(world.act(add(3, 3))), Code::Changed);
        world.act(add(2, 3)).unwrap();
        assert_eq!(refusal(world.act(add(3, 3))), Code::Changed);
        world.act(registration(4, vec![new_disk("/disk")])).unwrap();
        let keys = keys::keys_of(&*world.kv, ServerId(4)).unwrap();
        assert_eq!(keys.receipt.unwrap().number, KeyNumber(7));
    }

    #[test]
    fn a_request_during_a_rotation_causes_another_one() {
        let world = &mut World::in_memory();
        let is_requested = |world: &World| load(&*world.kv).unwrap().requested;
        change(world, Change::Request);
        world.act(add(2, 0)).unwrap();
        assert!(!is_requested(world));
        change(world, Change::Request);
        change(world, Change::Activate(KeyNumber(2)));
        assert!(is_requested(world));
    }
}
