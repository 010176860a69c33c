//! Tracks the replies to direct writes that a read may keep the kernel from applying.
//!
//! Since Linux 6.19, and in its backports, the kernel drops a direct write's pages after the reply, and only then raises its
//! size (`fuse_direct_io` in fs/fuse/file.c). A read that locks one of those pages delays that for as long as it is held.

use super::Step;
use super::ranges::{overlap, pages_of};
use crate::coherence::call::CallId;
use crate::coherence::deadlines;
use std::ops::Range;
use std::time::Instant;

/// The replies to the latest direct writes, until the file's lock has changed hands.
#[derive(Debug)]
pub struct DirectReply {
    /// A range that contains all of the writes.
    range: Range<u64>,
    /// The time of the last reply, or the end of the last read that may have delayed it.
    since: Instant,
}

impl Step<'_> {
    pub(super) fn handle_direct_reply(&mut self, mut range: Range<u64>) {
        self.expire_direct_reply();
        if let Some(earlier) = &self.file.direct_reply {
            range = range.start.min(earlier.range.start)..range.end.max(earlier.range.end);
        }
        let since = self.clock.now;
        self.file.direct_reply = Some(Box::new(DirectReply { range, since }));
    }

    /// Forgets the replies if no read has delayed them for a while.
    pub(super) fn expire_direct_reply(&mut self) {
        if self.delaying_reads().next().is_none() {
            let now = self.clock.now;
            (self.file.direct_reply).take_if(|reply| now >= reply.since + deadlines::FILE_LOCK);
        }
    }

    /// The indexes of the reads that may be delaying a reply.
    pub(super) fn delaying_reads(&self) -> impl Iterator<Item = usize> {
        let reply = self.file.direct_reply.as_ref();
        let pages = reply.map_or(0..0, |reply| pages_of(&reply.range));
        (0..self.work.reads.len())
            .filter(move |index| overlap(&self.work.reads[*index].pages, &pages))
    }

    /// The size that the kernel may set once the reads in flight have ended.
    pub(super) fn delayed_write_end(&self) -> u64 {
        let reply = self.delaying_reads().next();
        let reply = reply.and(self.file.direct_reply.as_ref());
        reply.map_or(0, |reply| reply.range.end)
    }

    /// Treats the replies as sent just now, if the read `call` may have delayed them.
    pub(super) fn renew_direct_reply(&mut self, call: CallId) {
        let reads = &self.work.reads;
        if self.delaying_reads().any(|index| reads[index].call == call)
            && let Some(reply) = &mut self.file.direct_reply
        {
            reply.since = self.clock.now;
            let end = reply.range.end;
            self.raise_size_bound(end);
        }
    }
}
