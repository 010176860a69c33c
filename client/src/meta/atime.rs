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
pub(crate) struct AccessTimes(Mutex<HashMap<InodeId, Access>>);

/// One recorded read.
#[derive(Debug)]
struct Access {
    at: Nanos,
    /// The user that the reader acted as. The leader accepts an access time only from a user who may read the file.
    act_as: Option<Arc<Caller>>,
    /// The read was sent to the leader. It is kept because cached attributes do not reflect it yet.
    is_flushed: bool,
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
    fn lock(&self) -> MutexGuard<'_, HashMap<InodeId, Access>> {
        self.0.lock().expect("no holder of this lock panics")
    }

    pub fn record(&self, inode: InodeId, at: Nanos, act_as: Option<Arc<Caller>>) {
        let mut recorded = self.lock();
        if recorded.len() >= RECORDED_MAX {
            recorded.retain(|_, recorded| !recorded.is_flushed);
        }
        if recorded.len() < RECORDED_MAX {
            let is_flushed = false;
            recorded.insert(
                inode,
                Access {
                    at,
                    act_as,
                    is_flushed,
                },
            );
        }
    }

    /// Discards an inode's recorded read, because its access time was set explicitly.
    pub fn forget(&self, inode: InodeId) {
        self.lock().remove(&inode);
    }

    /// Records a read that happens now if it changes the access time under the relatime rule, and returns whether it does.
    pub fn record_read(
        &self,
        times: &ReadTimes,
        changed_at: Option<Nanos>,
        act_as: &Option<Arc<Caller>>,
    ) -> bool {
        let (now, atime) = (Nanos::now(), Nanos(times.atime.load(Ordering::Relaxed)));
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
        let recorded = self.lock().get(&attr.inode).map(|recorded| recorded.at);
        let changed_at = attr.mtime.max(attr.ctime);
        recorded.filter(|at| read_counts(attr.atime, changed_at, *at))
    }

    /// Sends the recorded access times to the leaders. A failure is only logged, and ends the flush for its shard.
    #[inline(never)]
    pub fn flush<'a>(&'a self, shards: &'a Shards) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut all: Vec<_> = {
                let recorded = self.lock();
                let new = recorded.iter().filter(|(_, recorded)| !recorded.is_flushed);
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
                    if let Some(recorded) = recorded
                        .get_mut(inode)
                        .filter(|recorded| recorded.at == *at)
                    {
                        recorded.is_flushed = true;
                    }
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
