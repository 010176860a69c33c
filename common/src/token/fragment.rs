//! Receipts for erasure-coded chunks: a MAC from every member, attesting that the fragment of its position is durable.

use super::receipt::ReceiptFault;
use super::{Key, Mac, MemberMac, mac, same};
use crate::checksum::Crc;
use crate::erasure::FragmentIndex;
use crate::ids::{ChunkId, DiskId, Epoch, KeyNumber, PoolId};
use crate::limits::FRAGMENTS_MAX;
use serde::{Deserialize, Serialize};

/// The facts that a member signs for a fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurableFragment {
    /// The erasure pool.
    pub pool: PoolId,
    /// The erasure-coded chunk.
    pub chunk: ChunkId,
    /// The epoch of its placement group's row.
    pub epoch: Epoch,
    /// The fragment.
    pub index: FragmentIndex,
    /// The length of the fragment, including its trailer.
    pub len: u32,
    /// The CRC of those bytes.
    pub crc: Crc,
}

impl DurableFragment {
    /// Signs the fragment for `disk`. Call this only when the fragment is on stable storage.
    pub fn sign(&self, key: &Key, disk: DiskId) -> MemberMac {
        MemberMac {
            disk,
            key: key.number,
            mac: self.compute(key, disk),
        }
    }

    fn compute(&self, key: &Key, disk: DiskId) -> Mac {
        let mut bytes = Vec::with_capacity(40);
        bytes.extend_from_slice(&self.pool.0.to_be_bytes());
        bytes.extend_from_slice(&self.chunk.0.to_be_bytes());
        bytes.extend_from_slice(&self.epoch.0.to_be_bytes());
        bytes.push(self.index.0);
        bytes.extend_from_slice(&self.len.to_be_bytes());
        bytes.extend_from_slice(&self.crc.0.to_be_bytes());
        bytes.extend_from_slice(&disk.0.to_be_bytes());
        bytes.extend_from_slice(&key.number.0.to_be_bytes());
        mac(key, "quarry fragment 1", &bytes)
    }
}

/// One fragment in a [`FragmentReceipt`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedFragment {
    /// The CRC of the fragment.
    pub crc: Crc,
    /// The MAC of the member that stores it.
    pub mac: MemberMac,
}

/// Proof that all fragments of a chunk are durable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FragmentReceipt {
    /// The erasure pool.
    pub pool: PoolId,
    /// The erasure-coded chunk.
    pub chunk: ChunkId,
    /// The epoch of the placement group's row under which the fragments were written.
    pub epoch: Epoch,
    /// The length of each fragment.
    pub fragment_len: u32,
    /// The fragments, by index.
    pub fragments: Vec<SignedFragment>,
}

impl FragmentReceipt {
    /// The CRCs of the fragments, by index.
    pub fn crcs(&self) -> Vec<Crc> {
        self.fragments.iter().map(|fragment| fragment.crc).collect()
    }

    /// Checks that `members[i]` signed fragment i, for every i, and that there are no other fragments. `key_of` finds a
    /// disk's key by its number. The caller checks the epoch, the length, and that the row has no empty position.
    pub fn verify(
        &self,
        members: &[DiskId],
        key_of: impl Fn(DiskId, KeyNumber) -> Option<Key>,
    ) -> Result<(), ReceiptFault> {
        if self.fragments.len() > members.len().min(FRAGMENTS_MAX) {
            return Err(ReceiptFault::TooManyMacs(self.fragments.len()));
        }
        for (position, &disk) in members.iter().enumerate() {
            let signed = self.fragments.get(position);
            let Some(signed) = signed.filter(|signed| signed.mac.disk == disk) else {
                return Err(ReceiptFault::MissingMac(disk));
            };
            let durable = DurableFragment {
                pool: self.pool,
                chunk: self.chunk,
                epoch: self.epoch,
                index: FragmentIndex(position as u8),
                len: self.fragment_len,
                crc: signed.crc,
            };
            let key = key_of(disk, signed.mac.key);
            if !key.is_some_and(|key| same(&durable.compute(&key, disk), &signed.mac.mac)) {
                return Err(ReceiptFault::InvalidMac(disk));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u32) -> Key {
        Key {
            number: KeyNumber(number),
            secret: [number as u8; 32],
        }
    }

    fn durable(index: u8) -> DurableFragment {
        DurableFragment {
            pool: PoolId(0x0102),
            chunk: ChunkId(3),
            epoch: Epoch(4),
            index: FragmentIndex(index),
            len: 6,
            crc: Crc(7),
        }
    }

    #[test]
    fn the_signed_bytes_never_change() {
        let signed = [
            &b"quarry fragment 1"[..],
            &[1, 2],
            &3u64.to_be_bytes(),
            &4u64.to_be_bytes(),
            &[5],
            &[0, 0, 0, 6, 0, 0, 0, 7, 0, 0, 0, 8, 0, 0, 0, 9],
        ];
        let expected = blake3::keyed_hash(&key(9).secret, &signed.concat());
        assert_eq!(
            durable(5).sign(&key(9), DiskId(8)).mac,
            expected.as_bytes()[..16]
        );
    }

    #[test]
    fn each_member_must_sign_the_fragment_of_its_position() {
        let signed = |index: u8, disk: u32| SignedFragment {
            crc: Crc(7),
            mac: durable(index).sign(&key(disk), DiskId(disk)),
        };
        let good = FragmentReceipt {
            pool: PoolId(0x0102),
            chunk: ChunkId(3),
            epoch: Epoch(4),
            fragment_len: 6,
            fragments: vec![signed(0, 1), signed(1, 2)],
        };
        let verify = |change: &dyn Fn(&mut FragmentReceipt)| {
            let mut receipt = good.clone();
            change(&mut receipt);
            receipt.verify(&[DiskId(1), DiskId(2)], |disk, _| Some(key(disk.0)))
        };
        let invalid = |disk| Err(ReceiptFault::InvalidMac(DiskId(disk)));
        let missing = |disk| Err(ReceiptFault::MissingMac(DiskId(disk)));
        assert_eq!(verify(&|_| {}), Ok(()));
        assert_eq!(verify(&|r| r.fragments[1] = signed(0, 2)), invalid(2));
        assert_eq!(verify(&|r| r.fragments[1].crc = Crc(8)), invalid(2));
        assert_eq!(verify(&|r| r.fragment_len = 7), invalid(1));
        assert_eq!(verify(&|r| r.epoch = Epoch(5)), invalid(1));
        assert_eq!(verify(&|r| r.fragments.swap(0, 1)), missing(1));
        assert_eq!(verify(&|r| r.fragments.truncate(1)), missing(2));
        assert_eq!(
            verify(&|r| r.fragments.push(signed(2, 3))),
            Err(ReceiptFault::TooManyMacs(3))
        );
    }
}
