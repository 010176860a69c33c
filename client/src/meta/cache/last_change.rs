//! Remembers the inode whose ctime this client's latest mutation has set.

use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::{Attr, Op, OpReply, SetAttr};
use std::time::{Duration, Instant};

/// A ctime counts as current for one tick of Linux's coarse clock, from which local file systems take theirs.
const TICK: Duration = Duration::from_millis(4);

/// An inode's version after a mutation, and when the reply arrived.
#[derive(Clone, Copy)]
pub(super) struct LastChange {
    of: (InodeId, Version),
    at: Instant,
}

impl LastChange {
    /// Returns `None` unless the operation is known to have set the ctime in its reply.
    pub fn new(op: &Op, reply: &OpReply, at: Instant) -> Option<LastChange> {
        let sets_ctime = match (op, reply) {
            (Op::List { ops, .. }, OpReply::List(replies)) => {
                return LastChange::new(ops.last()?, replies.last()?, at);
            }
            (Op::Create { exclusive, .. }, _) => *exclusive,
            (Op::Mkdir { .. } | Op::MakeNode { .. } | Op::Symlink { .. }, _) => true,
            (Op::SetAttr { set, .. }, _) => *set != SetAttr::default(),
            _ => false,
        };
        let (OpReply::Attr(attr) | OpReply::Made { attr, .. }) = reply else {
            return None;
        };
        let of = (attr.inode, attr.modified_at);
        sets_ctime.then_some(LastChange { of, at })
    }

    /// Whether `attr` is the result of this change, and its ctime is still current.
    pub fn is_current(self, attr: &Attr, now: Instant) -> bool {
        self.of == (attr.inode, attr.modified_at) && now < self.at + TICK
    }
}
