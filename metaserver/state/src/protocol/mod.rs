//! Two-phase commit and quorum three-phase commit (Keidar and Dolev's E3PC) as one pure state machine.
//!
//! [`State`] is a participant's side, which its Raft log makes durable. [`Round`] is the side of a coordinator or of a
//! recovery. It lives in memory and may be abandoned at any point. [`Horizon`] says which transactions are forgotten.

mod horizon;
mod participant;
mod round;

pub use horizon::Horizon;
pub use participant::{Attempt, Outcome, State, Status, Step};
pub use round::{Round, Stage};

use quarry_common::ids::ShardId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Identifies a transaction across shards. Each attempt to run a request is a transaction of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TxnId {
    /// The shard that started it.
    pub coordinator: ShardId,
    /// A number that the coordinator never uses again.
    pub number: u64,
}

impl TxnId {
    /// The id as part of a key. Keys sort like ids.
    pub fn to_bytes(self) -> [u8; 12] {
        let mut bytes = [0; 12];
        bytes[..4].copy_from_slice(&self.coordinator.0.to_be_bytes());
        bytes[4..].copy_from_slice(&self.number.to_be_bytes());
        bytes
    }

    /// Reads [`TxnId::to_bytes`]. `None` if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<TxnId> {
        let (coordinator, number) = bytes.split_first_chunk::<4>()?;
        Some(TxnId {
            coordinator: ShardId(u32::from_be_bytes(*coordinator)),
            number: u64::from_be_bytes(number.try_into().ok()?),
        })
    }
}

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.coordinator, self.number)
    }
}

/// A commit protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Protocol {
    /// The coordinator's log decides.
    TwoPhase,
    /// A majority of the participants decides.
    #[default]
    ThreePhase,
}

/// The description of a transaction in every prepare, which lets any participant recover it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Header {
    /// The transaction.
    pub id: TxnId,
    /// All participants in ascending order, including the coordinator.
    pub participants: Vec<ShardId>,
    /// The transaction's commit protocol.
    pub protocol: Protocol,
}

impl Header {
    /// Fewer than three participants always use two-phase commit, because a majority of two is both.
    pub fn new(id: TxnId, participants: Vec<ShardId>, preferred: Protocol) -> Header {
        debug_assert!(participants.is_sorted() && participants.contains(&id.coordinator));
        let protocol = match participants.len() {
            0..3 => Protocol::TwoPhase,
            _ => preferred,
        };
        Header {
            id,
            participants,
            protocol,
        }
    }

    /// Whether the participants for which `is_member` holds can decide the outcome without the others.
    pub fn is_quorum(&self, is_member: impl Fn(ShardId) -> bool) -> bool {
        match self.protocol {
            Protocol::TwoPhase => is_member(self.id.coordinator),
            Protocol::ThreePhase => {
                let members = self.participants.iter().filter(|shard| is_member(**shard));
                2 * members.count() > self.participants.len()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_sort_like_their_bytes_and_read_back() {
        let ids = [(0, 255), (0, 256), (1, 0)].map(|(shard, number)| TxnId {
            coordinator: ShardId(shard),
            number,
        });
        assert!(ids.is_sorted() && ids.map(TxnId::to_bytes).is_sorted());
        for id in ids {
            assert_eq!(TxnId::from_bytes(&id.to_bytes()), Some(id));
        }
        assert_eq!(TxnId::from_bytes(&[0; 11]), None);
        assert_eq!(TxnId::from_bytes(&[0; 13]), None);
    }

    #[test]
    fn a_quorum_is_the_coordinator_or_more_than_half() {
        let id = TxnId {
            coordinator: ShardId(0),
            number: 1,
        };
        let header = |count, protocol| Header::new(id, (0..count).map(ShardId).collect(), protocol);
        let is_other = |shard: ShardId| shard.0 > 0;
        assert_eq!(header(2, Protocol::ThreePhase).protocol, Protocol::TwoPhase);
        assert!(header(3, Protocol::TwoPhase).is_quorum(|shard| !is_other(shard)));
        assert!(!header(3, Protocol::TwoPhase).is_quorum(is_other));
        assert!(header(3, Protocol::ThreePhase).is_quorum(is_other));
        assert!(!header(4, Protocol::ThreePhase).is_quorum(|shard| shard.0 < 2));
    }
}
