//! The record formats for sessions, the cluster map and secrets. Those of the namespace are in `records`.

use super::records::Record;
use quarry_common::ids::{DiskId, RequestNumber, ServerId, Version};
use quarry_common::locks::LockMode;
use quarry_common::map::{Row, Topology};
use quarry_common::token::Key;
use quarry_common::wire::meta::User;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `sessions`: an open session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRecord {
    /// The name in the certificate that opened it.
    pub user: String,
    /// The hash of that certificate, to which its capabilities are bound.
    pub certificate: [u8; 32],
    /// When it was opened.
    pub opened: Version,
}

impl Record for SessionRecord {
    const WHAT: &'static str = "a session";
    const VERSION: u8 = 2;
}

/// `sessions`: a session's reply cache. Each reply is kept until the session acknowledges it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnswersRecord {
    /// The client has acknowledged the replies to all lower request numbers.
    pub below: RequestNumber,
    /// The unacknowledged replies.
    pub answers: BTreeMap<RequestNumber, KeptAnswer>,
}

impl AnswersRecord {
    /// The highest request number that may have been applied. All numbers below `below` count as applied.
    pub fn last(&self) -> RequestNumber {
        let below = RequestNumber(self.below.0.saturating_sub(1));
        self.answers.keys().next_back().copied().unwrap_or(below)
    }

    /// The total length of the replies in bytes.
    pub fn answers_len(&self) -> usize {
        self.answers.values().map(|kept| kept.answer.len()).sum()
    }
}

impl Record for AnswersRecord {
    const WHAT: &'static str = "a session's reply cache";
}

/// The cached reply to one request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptAnswer {
    /// XXH3-64 of the encoded operation: the same number with another body is refused.
    pub body_hash: u64,
    /// The encoded reply.
    #[serde(with = "quarry_common::codec::byte_string")]
    pub answer: Vec<u8>,
}

/// `sessions`: a range of chunk ids that a session may write and commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeRecord {
    /// The number of ids. The first id is in the key.
    pub count: u32,
    /// The mark, as an offset into the range. The session can commit no id below it, except those listed as open.
    pub marked: u32,
}

impl Record for RangeRecord {
    const WHAT: &'static str = "a range of chunk ids";
}

/// An empty value, for keys whose presence is the information.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Present;

impl Record for Present {
    const WHAT: &'static str = "a mark";
}

/// `system`: the record of an expired session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostSessionRecord {
    /// The greatest number of a request that was applied; 0 if none was.
    pub last: RequestNumber,
}

impl Record for LostSessionRecord {
    const WHAT: &'static str = "an expired session";
}

/// `system`: the replies that an expired session had not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostAnswersRecord {
    /// The hash of the certificate that opened the session. Only its holder gets the replies.
    pub certificate: [u8; 32],
    /// The replies.
    pub answers: AnswersRecord,
}

impl Record for LostAnswersRecord {
    const WHAT: &'static str = "an expired session's reply cache";
}

/// `map`: servers, disks and pools.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TopologyRecord(pub Topology);

impl Record for TopologyRecord {
    const WHAT: &'static str = "the topology";
}

/// `map`: the members of one placement group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RowRecord(pub Row);

impl Record for RowRecord {
    const WHAT: &'static str = "the row of a placement group";
}

/// `users`: a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UserRecord(pub User);

impl Record for UserRecord {
    const WHAT: &'static str = "a user";
}

/// `secrets`: a key and who signs with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretRecord {
    /// The key.
    pub key: Key,
    /// The dataserver that signs receipts with it, or `None` for a capability key.
    pub server: Option<ServerId>,
}

impl Record for SecretRecord {
    const WHAT: &'static str = "a secret key";
}

/// `doomed`: a chunk that is pending deletion, because it is unreferenced and no session can commit it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoomedRecord {
    /// The version of the decision. Dataservers delete the chunk after a grace period.
    pub at: Version,
    /// The disks that have reported the chunk as deleted or absent.
    pub gone_from: Vec<DiskId>,
}

impl Record for DoomedRecord {
    const WHAT: &'static str = "a chunk pending deletion";
}

/// `locks`: a locked range. The key holds its first byte and its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRecord {
    /// The byte after its last one.
    pub end: u64,
    /// Shared or exclusive.
    pub mode: LockMode,
    /// The process that asked for it.
    pub pid: u32,
}

impl Record for LockRecord {
    const WHAT: &'static str = "a lock";
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{Epoch, Gid, KeyNumber, Uid};
    use quarry_common::map::{Member, MemberState};

    fn hex(record: &impl Record) -> String {
        record
            .to_bytes()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    /// These bytes are on every metaserver's disk: a change is a new version.
    #[test]
    fn formats_are_pinned() {
        let session = SessionRecord {
            user: "ann".into(),
            certificate: [7; 32],
            opened: Version(300),
        };
        // version, user, certificate, opened
        assert_eq!(
            hex(&session),
            format!("02{}{}fb2c01", "03616e6e", "07".repeat(32))
        );
        let answer = KeptAnswer {
            body_hash: 1,
            answer: vec![9],
        };
        let answers = AnswersRecord {
            below: RequestNumber(5),
            answers: [(RequestNumber(6), answer)].into(),
        };
        // version, below, count, number, hash, answer
        assert_eq!(hex(&answers), "01050106010109");
        let lost = LostAnswersRecord {
            certificate: [7; 32],
            answers,
        };
        assert_eq!(hex(&lost), format!("01{}050106010109", "07".repeat(32)));
        assert_eq!(
            hex(&RangeRecord {
                count: 5,
                marked: 3
            }),
            "010503"
        );
        assert_eq!(hex(&Present), "01");
        assert_eq!(
            hex(&LostSessionRecord {
                last: RequestNumber(4)
            }),
            "0104"
        );
        let member = Member {
            disk: DiskId(3),
            state: MemberState::Filling,
            since: Epoch(2),
        };
        let row = Row {
            epoch: Epoch(2),
            changed_at: Epoch(3),
            members: vec![Some(member), None],
            holders: vec![],
        };
        // version, epoch, changed at, two positions: present, disk, filling, since; empty; no holders
        assert_eq!(hex(&RowRecord(row)), "0102030201030002".to_owned() + "0000");
        let user = User {
            name: "ann".into(),
            uid: Uid(5),
            gids: vec![Gid(6)],
            admin: true,
        };
        assert_eq!(hex(&UserRecord(user)), "0103616e6e05010601");
        let key = Key {
            number: KeyNumber(1),
            secret: [8; 32],
        };
        let secret = SecretRecord {
            key,
            server: Some(ServerId(2)),
        };
        assert_eq!(hex(&secret), format!("0101{}0102", "08".repeat(32)));
        let doomed = DoomedRecord {
            at: Version(300),
            gone_from: vec![DiskId(4)],
        };
        assert_eq!(hex(&doomed), "01fb2c010104");
        let lock = LockRecord {
            end: 300,
            mode: LockMode::Exclusive,
            pid: 7,
        };
        assert_eq!(hex(&lock), "01fb2c010107");
    }
}
