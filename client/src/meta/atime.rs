//! Access times. Reads are recorded in memory and sent to the leader periodically, off the read path. A client that
//! crashes loses the access times that it has not sent.

use crate::meta::shards::Shards;
use quarry_common::ids::InodeId;
use quarry_common::limits::ACCESSED_MAX;
use quarry_common::task::BoxFuture;
use quarry_common::time::{Nanos, read_counts};
use quarry_common::wire::meta::{Attr, Caller, MetaBody};
use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Interval between flushes.
pub const FLUSH_EVERY: Duration = Duration::from_secs(30);

/// Timeout of a flush. If the leader is unreachable, the access times are dropped.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of recorded inodes. Further reads are not recorded.
const RECORDED_MAX: usize = 256 * ACCESSED_MAX;

/// The recorded reads of a connection.
#[derive(Debug, Default)]
pub(crate) struct AccessTimes(Mutex<Recorded>);

#[derive(Debug, Default)]
struct Recorded {
    unsent: HashMap<InodeId, Access>,
    /// Kept while there is space, because cached attributes do not reflect them yet.
    sent: HashMap<InodeId, Nanos>,
}

impl Recorded {
    fn handle_sent(&mut self, inode: InodeId, at: Nanos) {
        if self.unsent.get(&inode).is_some_and(|read| read.at == at) {
            self.unsent.remove(&inode);
            self.sent.insert(inode, at);
        }
    }

    fn time_of(&self, inode: InodeId) -> Option<Nanos> {
        let unsent = self.unsent.get(&inode).map(|read| read.at);
        unsent.or_else(|| self.sent.get(&inode).copied())
    }
}

/// One recorded read.
#[derive(Debug)]
struct Access {
    at: Nanos,
    /// The user that the reader acted as. The leader accepts an access time only from a user who may read the file.
    act_as: Option<Arc<Caller>>,
}

/// The access and change times of a file that is being read. Created by
/// [`Client::begin_read`](crate::Client::begin_read).
#[derive(Debug)]
pub struct ReadTimes {
    inode: InodeId,
    atime: AtomicI64,
    changed_at: Nanos,
}

impl ReadTimes {
    pub(crate) fn new(attr: &Attr, atime: Nanos) -> ReadTimes {
        ReadTimes {
            inode: attr.inode,
            atime: AtomicI64::new(atime.0),
            changed_at: attr.mtime.max(attr.ctime),
        }
    }
}

impl AccessTimes {
    fn lock(&self) -> MutexGuard<'_, Recorded> {
        self.0.lock().expect("no holder of this lock panics")
    }

    pub fn record(&self, inode: InodeId, at: Nanos, act_as: Option<Arc<Caller>>) {
        let mut recorded = self.lock();
        if recorded.unsent.len() + recorded.sent.len() >= RECORDED_MAX {
            recorded.sent = HashMap::new();
        }
        if recorded.unsent.len() < RECORDED_MAX {
            recorded.unsent.insert(inode, Access { at, act_as });
        }
    }

    /// Discards an inode's recorded read, because its access time was set explicitly.
    pub fn forget(&self, inode: InodeId) {
        let mut recorded = self.lock();
        recorded.unsent.remove(&inode);
        recorded.sent.remove(&inode);
    }

    /// Records a read that happens now if it changes the access time under the relatime rule, and returns whether it does.
    pub fn record_read(
        &self,
        times: &ReadTimes,
        changed_at: Option<Nanos>,
        act_as: &Option<Arc<Caller>>,
    ) -> bool {
        let now = Nanos::now();
        let atime = Nanos(times.atime.load(Ordering::Relaxed));
        let changed_at = changed_at.map_or(times.changed_at, |at| at.max(times.changed_at));
        let counts = read_counts(atime, changed_at, now);
        if counts {
            times.atime.store(now.0, Ordering::Relaxed);
            self.record(times.inode, now, act_as.clone());
        }
        counts
    }

    /// Returns the time of a recorded read that supersedes the access time in `attr`.
    pub fn recorded(&self, attr: &Attr) -> Option<Nanos> {
        let recorded = self.lock().time_of(attr.inode);
        let changed_at = attr.mtime.max(attr.ctime);
        recorded.filter(|at| read_counts(attr.atime, changed_at, *at))
    }

    /// Sends the recorded access times to the leaders. A failure is only logged, and ends the flush for its shard.
    #[inline(never)]
    pub fn flush<'a>(&'a self, shards: &'a Shards) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut all: Vec<_> = {
                let recorded = self.lock();
                let new = recorded.unsent.iter();
                new.map(|(inode, recorded)| (recorded.act_as.clone(), (*inode, recorded.at)))
                    .collect()
            };
            all.sort_by_key(|(act_as, (inode, _))| {
                (inode.shard(), act_as.as_ref().map(|caller| caller.uid.0))
            });
            let by_user = all.chunk_by(|(one, (of_one, _)), (other, (of_other, _))| {
                one == other && of_one.shard() == of_other.shard()
            });
            let batches: Vec<_> = by_user
                .flat_map(|reads| reads.chunks(ACCESSED_MAX))
                .collect();
            let mut failed = None;
            for some in batches {
                let (act_as, (first, _)) = &some[0];
                let shard = first.shard();
                if failed == Some(shard) {
                    continue;
                }
                let body = MetaBody::Accessed(some.iter().map(|(_, read)| *read).collect());
                let meta = &shards.get(shard).meta;
                let flushed = meta
                    .call(act_as.as_deref(), body, Instant::now() + FLUSH_TIMEOUT)
                    .await;
                let mut recorded = self.lock();
                for (_, (inode, at)) in some {
                    recorded.handle_sent(*inode, *at);
                }
                drop(recorded);
                if let Err(error) = flushed {
                    tracing::debug!(%shard, %error, "cannot send access times: some are lost");
                    failed = Some(shard);
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_gives_up_only_the_reads_that_were_sent() {
        let (times, extra) = (AccessTimes::default(), RECORDED_MAX as u64);
        let time_of = |inode| times.lock().time_of(InodeId(inode)).map(|at| at.0);
        (0..=extra).for_each(|inode| times.record(InodeId(inode), Nanos(2), None));
        times.lock().handle_sent(InodeId(0), Nanos(2));
        // This one was read again during the flush.
        times.lock().handle_sent(InodeId(1), Nanos(1));
        assert_eq!([0, 1, extra].map(time_of), [Some(2), Some(2), None]);
        times.record(InodeId(extra), Nanos(3), None);
        assert_eq!([0, 1, extra].map(time_of), [None, Some(2), Some(3)]);
    }
}
