//! A distinct type for every kind of identifier.
//!
//! Ids are encoded as plain integers and sort in the same order as their keys.

use crate::time::Nanos;
use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($int:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $int);

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl std::str::FromStr for $name {
            type Err = std::num::ParseIntError;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                text.parse().map(Self)
            }
        }
    };
}

id!(
    /// A Raft group that serves one part of the namespace. Shard N owns slot N.
    ShardId(u32)
);
id!(
    /// One of 65,536 parts of the namespace.
    Slot(u16)
);
id!(
    /// A metaserver or a dataserver, from its certificate. Unique within the cluster and role.
    ServerId(u32)
);
id!(
    /// A data directory of a dataserver. The metaserver assigns the id and never reuses it.
    DiskId(u32)
);
id!(
    /// A pool: a redundancy scheme and its placement groups.
    PoolId(u16)
);
id!(
    /// A placement group within its pool: a number below the pool's `pg_count`.
    PgId(u32)
);
id!(
    /// A client's session with one shard: 8 bits of shard, 8 of incarnation and 48 of sequence. 0 means
    /// no session.
    SessionId(u64)
);
id!(
    /// The number of a mutating request within its session, from 1.
    RequestNumber(u64)
);
id!(
    /// The version of an operation, which orders all operations in a shard: microseconds since 1970, or the
    /// previous version plus one if that is greater.
    Version(u64)
);
id!(
    /// A byte position in a file.
    FileOffset(u64)
);
id!(
    /// A byte position in a chunk.
    ChunkOffset(u32)
);
id!(
    /// The number of a secret key, never reused.
    KeyNumber(u32)
);
id!(
    /// Identifies one start of a disk. Each start stores and registers a new number.
    OpenNumber(u64)
);
id!(
    /// A random number that a process picks at startup, to distinguish processes that share a certificate.
    ProcessNumber(u64)
);
id!(
    /// The owner of locks within a client, such as a process or an open file. The client chooses the number.
    LockOwner(u64)
);
id!(
    /// A numeric user id, as in POSIX.
    Uid(u32)
);
id!(
    /// A numeric group id, as in POSIX.
    Gid(u32)
);

/// The version of the cluster map: 16 bits of incarnation, 48 of sequence.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl Epoch {
    /// Before the first map.
    pub const ZERO: Epoch = Epoch(0);

    /// The epoch after this one, of the same incarnation.
    pub fn next(self) -> Epoch {
        Epoch(self.0 + 1)
    }

    /// The metaserver incarnation that created this epoch. Restoring from an older copy starts a new
    /// incarnation.
    pub fn incarnation(self) -> u16 {
        (self.0 >> 48) as u16
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0 & ((1 << 48) - 1))
    }
}

impl Version {
    /// The approximate time of the operation.
    pub fn time(self) -> Nanos {
        Nanos(i64::try_from(self.0).map_or(i64::MAX, |micros| micros.saturating_mul(1_000)))
    }
}

impl ShardId {
    /// The shard that every cluster has. It owns `/`, the cluster map, the users and the keys.
    pub const FIRST: ShardId = ShardId(0);

    /// The slot of the inodes and chunks that this shard creates. A number beyond all slots gives the last slot,
    /// which no shard owns.
    pub fn slot(self) -> Slot {
        Slot(u16::try_from(self.0).unwrap_or(u16::MAX))
    }
}

impl Slot {
    /// The shard that owns this slot.
    pub fn shard(self) -> ShardId {
        ShardId(self.0.into())
    }
}

impl SessionId {
    /// No session: a reader, or the cluster itself.
    pub const NONE: SessionId = SessionId(0);

    /// Combines the parts of an id. A cluster runs out of sequence numbers before its 256th incarnation.
    pub fn new(shard: ShardId, incarnation: u16, sequence: u64) -> SessionId {
        SessionId(u64::from(shard.0) << 56 | u64::from(incarnation & 0xff) << 48 | sequence)
    }

    /// The incarnation of the cluster in which the session was opened.
    #[doc(hidden)]
    pub fn incarnation(self) -> u16 {
        (self.0 >> 48) as u16 & 0xff
    }

    /// The shard that opened the session.
    pub fn shard(self) -> ShardId {
        ShardId((self.0 >> 56) as u32)
    }
}

macro_rules! slotted {
    ($(#[$doc:meta])* $name:ident, $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            /// Combines a home slot and a 48-bit sequence number.
            ///
            /// # Panics
            /// If `sequence` needs more than 48 bits: after 2^48 ids of one slot.
            pub fn new(slot: Slot, sequence: u64) -> Self {
                assert!(sequence < 1 << 48, "the ids of slot {slot} are used up");
                Self(u64::from(slot.0) << 48 | sequence)
            }

            /// The home slot, which determines the shard that owns this id.
            pub fn slot(self) -> Slot {
                Slot((self.0 >> 48) as u16)
            }

            /// The shard that owns this id.
            pub fn shard(self) -> ShardId {
                self.slot().shard()
            }

            /// The number within the slot.
            pub fn sequence(self) -> u64 {
                self.0 & ((1 << 48) - 1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{:x}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{:x}"), self.0)
            }
        }
    };
}

slotted!(
    /// A file, directory or other object: 16 bits of slot, 48 of sequence, never reused.
    InodeId,
    "i"
);
slotted!(
    /// A chunk: 16 bits of slot, 48 of sequence, never reused.
    ChunkId,
    "c"
);

impl InodeId {
    /// Whether this is one of the two unnamed directories in which each shard holds removed trees.
    #[doc(hidden)]
    pub fn holds_removed_trees(self) -> bool {
        matches!(self.sequence(), 2 | 3)
    }

    /// The directory `/`.
    pub const ROOT: InodeId = InodeId(1);
}

/// A server and the address at which it can be reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerAddress {
    /// The server's id within its role.
    pub server: ServerId,
    /// `host:port`.
    pub address: String,
}

impl<A: Into<String>> From<(ServerId, A)> for ServerAddress {
    fn from((server, address): (ServerId, A)) -> ServerAddress {
        let address = address.into();
        ServerAddress { server, address }
    }
}

/// The cluster: 16 random bytes, written as 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(pub [u8; 16]);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::str::FromStr for ClusterId {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let refuse = || format!("invalid cluster id '{text}': expected 32 hexadecimal digits");
        if text.len() != 32 || !text.is_ascii() {
            return Err(refuse());
        }
        let mut id = [0; 16];
        for (at, byte) in id.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * at..2 * at + 2], 16).map_err(|_| refuse())?;
        }
        Ok(Self(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slotted_ids_keep_their_parts() {
        let chunk = ChunkId::new(Slot(0xfffe), 77);
        assert_eq!((chunk.slot(), chunk.sequence()), (Slot(0xfffe), 77));
    }

    #[test]
    fn ids_show_their_shard() {
        let shard = ShardId(63);
        assert_eq!(InodeId::new(shard.slot(), 77).shard(), shard);
        assert_eq!(SessionId::new(shard, 255, (1 << 48) - 1).shard(), shard);
        assert_eq!(SessionId::new(ShardId::FIRST, 1, 7), SessionId(1 << 48 | 7));
    }

    #[test]
    fn cluster_ids_read_back_what_they_print() {
        let id = ClusterId(*b"0123456789abcdef");
        assert_eq!(id.to_string().parse(), Ok(id));
        assert!("xyz".parse::<ClusterId>().is_err());
        assert!("ä".repeat(16).parse::<ClusterId>().is_err());
    }
}
