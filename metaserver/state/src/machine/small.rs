//! Tells clients' small changes, to which bulk writes yield, from the commands of bulk and background work.

use super::command::Action;
use quarry_common::ids::SessionId;
use quarry_common::limits::FRAME_LEN_MAX;
use quarry_common::wire::meta::{LeaseOp, NewExtent, Op};
use std::collections::HashMap;

/// A session counts as an uploader for this long after a file, in microseconds.
const UPLOADS_FOR: u64 = 3_000_000;

/// The sessions that upload whole files, and until when. Their other changes belong to the upload, such as the
/// directories of a tree. The dataservers decide whether their files are small work.
#[derive(Default)]
pub(super) struct Uploaders(HashMap<SessionId, u64>);

impl Uploaders {
    /// Whether this is a client's small change. The answer has no effect on the state.
    pub fn is_small(&mut self, action: &Action, now_us: u64) -> bool {
        let Action::Mutate { session, op, .. } = action else {
            return false;
        };
        let until = now_us.saturating_add(UPLOADS_FOR);
        if is_upload(op) && self.0.insert(*session, until).is_none() {
            self.0.retain(|_, until| now_us < *until);
        }
        is_small_op(op) && self.0.get(session).is_none_or(|until| *until <= now_us)
    }
}

fn is_upload(op: &Op) -> bool {
    match op {
        Op::Publish(_) | Op::PublishPath(_) | Op::CreateUnnamed { .. } | Op::Object(_) => true,
        Op::List { ops, .. } | Op::Once { ops, .. } => ops.iter().any(is_upload),
        _ => false,
    }
}

fn is_small_op(op: &Op) -> bool {
    match op {
        Op::CommitExtents { extents, .. }
        | Op::Append { extents, .. }
        | Op::Lease(LeaseOp::Write { extents, .. }) => are_short(extents),
        Op::List { ops, .. } | Op::Once { ops, .. } => ops.iter().all(is_small_op),
        // No program waits for write-back.
        Op::GrantRange { .. } | Op::Delegation(_) => false,
        _ => true,
    }
}

fn are_short(extents: &[NewExtent]) -> bool {
    let lens = extents.iter().map(|extent| extent.len);
    lens.fold(0, u64::saturating_add) < FRAME_LEN_MAX as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{FileOffset, InodeId};
    use quarry_common::wire::meta::Source;

    #[test]
    fn an_upload_does_not_yield_to_its_own_commits() {
        let append = |len, count| {
            let extent = NewExtent {
                offset: FileOffset(0),
                len,
                source: Source::Hole,
            };
            Op::Append {
                inode: InodeId(2),
                extents: vec![extent; count],
                receipts: Vec::new(),
                len,
            }
        };
        assert!(is_small_op(&append(4_096, 1)));
        for (len, count) in [(64 << 20, 1), (47_008, 100), (u64::MAX, 2)] {
            assert!(!is_small_op(&append(len, count)));
        }
    }
}
