//! Holds the sessions' reply caches while an entry is applied, and writes each of them once.

use super::txn::Txn;
use crate::format::data_records::AnswersRecord;
use crate::format::keys::{self, SessionKey};
use quarry_common::ids::RequestNumber;
use quarry_common::version::FeatureLevel;
use quarry_metaserver_store::Family;

/// The weight of any refusal from feature level 2 on.
pub(crate) const REFUSAL_WEIGHT: usize = 256;

/// The first byte of an encoded [`Answer`](crate::format::reply::Answer) that is an error.
const REFUSAL_TAG: u8 = 1;

/// The first bytes of an encoded [`Answer`](crate::format::reply::Answer) that reports an aborted transaction. It
/// contains the text of a refusal.
const ABORTED_TAGS: [u8; 4] = [0, 1, 8, 0];

/// The bytes that an encoded reply counts towards the limits. From level 2 on the weight of a refusal is fixed, so that
/// releases may word it differently. This includes refusals that were cached before the level rose.
pub(crate) fn weight(answer: &[u8], level: FeatureLevel) -> usize {
    let is_refusal = answer.first() == Some(&REFUSAL_TAG) || answer.starts_with(&ABORTED_TAGS);
    if is_refusal && level > FeatureLevel::V1 {
        REFUSAL_WEIGHT
    } else {
        answer.len()
    }
}

/// The [`weight`] of all replies in `record`.
pub(crate) fn total_weight(record: &AnswersRecord, level: FeatureLevel) -> usize {
    let answers = record.answers.values();
    answers.map(|kept| weight(&kept.answer, level)).sum()
}

/// A session's reply cache while an entry is applied.
pub struct ReplyCache {
    pub(crate) record: AnswersRecord,
    /// The feature level. It cannot change, because the cache is [settled](settle) before every command that could raise it.
    pub(crate) level: FeatureLevel,
    /// The total weight of the replies.
    pub(crate) len: usize,
    pub(crate) changed: bool,
}

impl ReplyCache {
    pub(crate) fn new(record: AnswersRecord, level: FeatureLevel) -> ReplyCache {
        let len = total_weight(&record, level);
        ReplyCache {
            record,
            level,
            len,
            changed: false,
        }
    }

    pub(crate) fn forget_below(&mut self, below: RequestNumber) {
        if below <= self.record.below {
            return;
        }
        self.record.below = below;
        self.changed = true;
        while let Some(first) = self.record.answers.first_entry()
            && *first.key() < below
        {
            self.len -= weight(&first.remove().answer, self.level);
        }
    }
}

/// Writes the changed reply caches to the transaction, for code that reads their records directly.
pub fn settle(txn: &mut Txn<'_>) {
    for (session, kept) in std::mem::take(&mut txn.answers) {
        if kept.changed {
            let key = keys::session(session, SessionKey::Answers);
            txn.put(Family::Sessions, key, &kept.record);
        }
    }
}
