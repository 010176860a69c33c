//! The payload of a Raft log entry: several commands with one timestamp.

use bytes::Bytes;
use quarry_common::limits::RAFT_ENTRY_LEN_MAX;
use quarry_common::{Result, codec};
use serde::{Deserialize, Serialize};

/// The limit on operations per entry: enough to amortize a sync, and few enough to keep latency low. Measured best with
/// 128 to 256 callers.
pub const ENTRY_COMMANDS_MAX: usize = 512;

/// The limit on an entry's bytes besides its commands: the timestamp and the lengths.
pub const ENTRY_OVERHEAD_MAX: usize = 16 + 5 * ENTRY_COMMANDS_MAX;

/// The longest command: one that fills an entry alone.
pub const COMMAND_LEN_MAX: usize = RAFT_ENTRY_LEN_MAX - ENTRY_OVERHEAD_MAX;

/// The payload of an entry of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The cluster time when the leader built the entry, in microseconds since 1970. It goes back when a wrong clock is
    /// corrected.
    pub time_us: u64,
    /// Encoded commands, applied in this order.
    pub commands: Vec<Bytes>,
}

impl Entry {
    /// The bytes that are proposed, and given to [`crate::Apply::apply`].
    pub fn encode(&self) -> Bytes {
        codec::encode(self).into()
    }

    /// Decodes the result of [`Entry::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Entry> {
        codec::decode("a Raft log entry", bytes)
    }
}

/// Encodes one reply for each command of an entry, in order.
pub fn encode_answers(answers: &[Bytes]) -> Bytes {
    codec::encode(&answers).into()
}

/// Decodes the result of [`encode_answers`].
pub fn decode_answers(bytes: &[u8]) -> Result<Vec<Bytes>> {
    codec::decode("the replies of a log entry", bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_entry_stays_within_its_limit() {
        let share = COMMAND_LEN_MAX / ENTRY_COMMANDS_MAX;
        let commands = vec![Bytes::from(vec![1; share]); ENTRY_COMMANDS_MAX];
        let entry = Entry {
            time_us: u64::MAX,
            commands,
        };
        let bytes = entry.encode();
        assert!(bytes.len() <= RAFT_ENTRY_LEN_MAX);
        assert_eq!(Entry::decode(&bytes).unwrap(), entry);
        let alone = Entry {
            time_us: u64::MAX,
            commands: vec![Bytes::from(vec![1; COMMAND_LEN_MAX])],
        };
        assert!(alone.encode().len() <= RAFT_ENTRY_LEN_MAX);
    }

    #[test]
    fn answers_keep_their_order() {
        let answers = vec![
            Bytes::from_static(b"a"),
            Bytes::new(),
            Bytes::from_static(b"c"),
        ];
        assert_eq!(decode_answers(&encode_answers(&answers)).unwrap(), answers);
    }
}
