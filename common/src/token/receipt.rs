//! Receipts: a MAC from every member of a placement group, attesting that a chunk is durable.

use super::{Key, Mac, mac, same};
use crate::checksum::Crc;
use crate::error::{Code, Error, Result};
use crate::ids::{ChunkId, DiskId, Epoch, KeyNumber, PoolId};
use crate::limits::REPLICAS_MAX;
use serde::{Deserialize, Serialize};

/// The confirmation by all members of a placement group that a chunk is durable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The pool.
    pub pool: PoolId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The epoch of the group's row under which it was written.
    pub epoch: Epoch,
    /// Bytes that are durable.
    pub len: u32,
    /// The CRC of those bytes.
    pub crc: Crc,
    /// One MAC per member, in pipeline order.
    pub macs: Vec<MemberMac>,
}

/// One member's signature, with a key that only its dataserver and the metaservers know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberMac {
    /// The member.
    pub disk: DiskId,
    /// The key of its dataserver.
    pub key: KeyNumber,
    /// Covers the chunk, epoch, length, CRC and disk.
    pub mac: Mac,
}

/// The statement that each MAC of a receipt signs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Durable {
    /// The pool.
    pub pool: PoolId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The epoch of its group's row.
    pub epoch: Epoch,
    /// Bytes that are durable.
    pub len: u32,
    /// The CRC of the durable bytes.
    pub crc: Crc,
}

impl Durable {
    /// Signs the statement as a member. Call this only after the bytes are durable.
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
        bytes.extend_from_slice(&self.len.to_be_bytes());
        bytes.extend_from_slice(&self.crc.0.to_be_bytes());
        bytes.extend_from_slice(&disk.0.to_be_bytes());
        bytes.extend_from_slice(&key.number.0.to_be_bytes());
        mac(key, "quarry receipt 1", &bytes)
    }

    /// Builds the receipt from the members' signatures.
    pub fn receipt(self, macs: Vec<MemberMac>) -> Receipt {
        let Durable {
            pool,
            chunk,
            epoch,
            len,
            crc,
        } = self;
        Receipt {
            pool,
            chunk,
            epoch,
            len,
            crc,
            macs,
        }
    }
}

/// Why a receipt is rejected. The text follows "the receipt for chunk C of pool P".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReceiptFault {
    /// The receipt has more MACs than a placement group can have members.
    #[error("has {0} MACs")]
    TooManyMacs(usize),
    /// This member did not sign the receipt.
    #[error("lacks a MAC from disk {0}")]
    MissingMac(DiskId),
    /// The MAC of this member is wrong, or its key is unknown.
    #[error("has an invalid MAC for disk {0}")]
    InvalidMac(DiskId),
}

impl Receipt {
    /// The signed statement.
    pub fn durable(&self) -> Durable {
        Durable {
            pool: self.pool,
            chunk: self.chunk,
            epoch: self.epoch,
            len: self.len,
            crc: self.crc,
        }
    }

    /// Checks that each of `members` signed the receipt; `key_of` finds a disk's key of that number.
    ///
    /// # Errors
    /// `BadReceipt`, with the reason.
    pub fn check(
        &self,
        members: impl IntoIterator<Item = DiskId>,
        key_of: impl Fn(DiskId, KeyNumber) -> Option<Key>,
    ) -> Result<()> {
        self.verify(members, key_of).map_err(|fault| {
            let chunk = self.chunk;
            let pool = self.pool;
            let text = format!("the receipt for chunk {chunk} of pool {pool} {fault}");
            Error::new(Code::BadReceipt, text)
        })
    }

    /// [`Receipt::check`] with a typed error.
    pub fn verify(
        &self,
        members: impl IntoIterator<Item = DiskId>,
        key_of: impl Fn(DiskId, KeyNumber) -> Option<Key>,
    ) -> Result<(), ReceiptFault> {
        if self.macs.len() > REPLICAS_MAX {
            return Err(ReceiptFault::TooManyMacs(self.macs.len()));
        }
        for disk in members {
            let Some(word) = self.macs.iter().find(|word| word.disk == disk) else {
                return Err(ReceiptFault::MissingMac(disk));
            };
            let key = key_of(disk, word.key);
            let good = key.is_some_and(|key| same(&self.durable().compute(&key, disk), &word.mac));
            if !good {
                return Err(ReceiptFault::InvalidMac(disk));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Dataserver and metaserver may be of different versions.
    #[test]
    fn the_mac_input_is_stable() {
        let key = Key {
            number: KeyNumber(0x3132_3334),
            secret: [7; 32],
        };
        let durable = Durable {
            pool: PoolId(0x0102),
            chunk: ChunkId(0x0807_0605_0403_0201),
            epoch: Epoch(0x1817_1615_1413_1211),
            len: 0x0a0b_0c0d,
            crc: Crc(0x1a1b_1c1d),
        };
        #[rustfmt::skip]
        let over = [
            &b"quarry receipt 1"[..],
            &[1, 2],                                            // pool
            &[8, 7, 6, 5, 4, 3, 2, 1],                          // chunk
            &[0x18, 0x17, 0x16, 0x15, 0x14, 0x13, 0x12, 0x11],  // epoch
            &[0x0a, 0x0b, 0x0c, 0x0d],                          // length
            &[0x1a, 0x1b, 0x1c, 0x1d],                          // CRC
            &[0x21, 0x22, 0x23, 0x24],                          // disk
            &[0x31, 0x32, 0x33, 0x34],                          // key
        ]
        .concat();
        let word = durable.sign(&key, DiskId(0x2122_2324));
        let mac = blake3::keyed_hash(&key.secret, &over);
        assert_eq!(word.mac, mac.as_bytes()[..16]);
    }

    #[test]
    fn a_receipt_needs_the_signature_of_every_member() {
        let keys = [
            Key {
                number: KeyNumber(1),
                secret: [1; 32],
            },
            Key {
                number: KeyNumber(2),
                secret: [2; 32],
            },
        ];
        let key_of = |disk: DiskId, number| {
            keys.get(disk.0 as usize)
                .filter(|key| key.number == number)
                .cloned()
        };
        let durable = Durable {
            pool: PoolId(1),
            chunk: ChunkId(5),
            epoch: Epoch(3),
            len: 100,
            crc: Crc(7),
        };
        let macs = vec![
            durable.sign(&keys[0], DiskId(0)),
            durable.sign(&keys[1], DiskId(1)),
        ];
        let good = durable.receipt(macs.clone());
        let both = [DiskId(0), DiskId(1)];
        assert_eq!(good.check(both, key_of), Ok(()));
        let forged = [
            Receipt {
                len: 101,
                ..good.clone()
            },
            Receipt {
                crc: Crc(8),
                ..good.clone()
            },
            Receipt {
                epoch: Epoch(4),
                ..good.clone()
            },
            Receipt {
                chunk: ChunkId(6),
                ..good.clone()
            },
            Receipt {
                pool: PoolId(2),
                ..good.clone()
            },
            Receipt {
                macs: macs[..1].to_vec(),
                ..good.clone()
            },
            // One server cannot sign for another.
            Receipt {
                macs: vec![
                    macs[0].clone(),
                    MemberMac {
                        disk: DiskId(1),
                        ..macs[0].clone()
                    },
                ],
                ..good.clone()
            },
        ];
        for receipt in forged {
            assert!(receipt.check(both, key_of).is_err(), "{receipt:?}");
        }
    }
}
