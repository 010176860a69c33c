//! Access times: what was read is noted here and told now and then, in nobody's way. Who dies in between has told nothing.

use crate::client::{Client, Shared};
use crate::meta::MetaLink;
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::limits::ACCESSED_MAX;
use quarry_common::time::{Nanos, read_counts};
use quarry_common::wire::meta::{Attr, MetaBody};
use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

/// How often it is told.
const TELL_EVERY: Duration = Duration::from_secs(30);

/// How long telling may take: a leader that is away has not heard of some reads.
const TELL_WITHIN: Duration = Duration::from_secs(3);

/// Inodes that are noted at a time. More are not.
const NOTED_MAX: usize = 256 * ACCESSED_MAX;

/// What was read and is not told yet, and when.
#[derive(Debug, Default)]
pub(crate) struct Reads(Mutex<HashMap<InodeId, Noted>>);

/// When something was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Noted {
    at: Nanos,
    /// The metaserver has heard of it. Attributes that are kept here do not show it yet.
    is_told: bool,
}

/// The times of something that is being read, as far as its reader knows them.
#[derive(Debug)]
pub struct ReadTimes {
    inode: InodeId,
    atime: AtomicI64,
    changed_at: Nanos,
}

impl Reads {
    fn lock(&self) -> MutexGuard<'_, HashMap<InodeId, Noted>> {
        self.0.lock().expect("nobody panics with this lock")
    }

    fn note(&self, inode: InodeId, at: Nanos) {
        let mut noted = self.lock();
        if noted.len() >= NOTED_MAX {
            noted.retain(|_, noted| !noted.is_told);
        }
        if noted.len() < NOTED_MAX {
            let is_told = false;
            noted.insert(inode, Noted { at, is_told });
        }
    }

    /// Its access time was set: what was read before does not count any more.
    pub fn forget(&self, inode: InodeId) {
        self.lock().remove(&inode);
    }

    /// Tells all that is noted.
    async fn tell(&self, meta: &MetaLink) -> Result<()> {
        let all: Vec<(InodeId, Nanos)> = {
            let noted = self.lock();
            let new = noted.iter().filter(|(_, noted)| !noted.is_told);
            new.map(|(inode, noted)| (*inode, noted.at)).collect()
        };
        for some in all.chunks(ACCESSED_MAX) {
            let body = MetaBody::Accessed(some.to_vec());
            let told = meta.call(None, body, Instant::now() + TELL_WITHIN).await;
            let mut noted = self.lock();
            for (inode, at) in some {
                if let Some(noted) = noted.get_mut(inode).filter(|noted| noted.at == *at) {
                    noted.is_told = true;
                }
            }
            drop(noted);
            told?;
        }
        Ok(())
    }
}

impl Client {
    /// Somebody begins to read what has these attributes.
    pub fn reading(&self, attr: &Attr) -> ReadTimes {
        let attr_atime = self.atime(attr);
        ReadTimes {
            inode: attr.inode,
            atime: AtomicI64::new(attr_atime.0),
            changed_at: attr.mtime.max(attr.ctime),
        }
    }

    /// It was read just now; `changed_at` is when it was changed last, if that is known to be later than at the beginning.
    /// Returns whether that changes its access time (relatime), which is decided again where it is told.
    pub fn note_read(&self, reading: &ReadTimes, changed_at: Option<Nanos>) -> bool {
        let (now, atime) = (Nanos::now(), Nanos(reading.atime.load(Ordering::Relaxed)));
        let changed_at = changed_at.map_or(reading.changed_at, |at| at.max(reading.changed_at));
        let counts = read_counts(atime, changed_at, now);
        if counts {
            reading.atime.store(now.0, Ordering::Relaxed);
            self.shared.reads.note(reading.inode, now);
        }
        counts
    }

    /// The same of what is read once.
    pub(crate) fn note_read_of(&self, attr: &Attr) {
        if self.past.is_none() && self.shared.options.access_times {
            self.note_read(&self.reading(attr), None);
        }
    }

    /// An inode of which no more is known was read.
    pub fn note_read_inode(&self, inode: InodeId) {
        self.shared.reads.note(inode, Nanos::now());
    }

    /// The access time, with what was read here and is not told yet.
    pub fn atime(&self, attr: &Attr) -> Nanos {
        let noted = self
            .shared
            .reads
            .lock()
            .get(&attr.inode)
            .map(|noted| noted.at);
        let changed_at = attr.mtime.max(attr.ctime);
        let noted = noted.filter(|at| read_counts(attr.atime, changed_at, *at));
        let noted = noted.filter(|_| self.past.is_none());
        noted.unwrap_or(attr.atime)
    }

    /// Tells what is noted, at the end.
    pub(crate) async fn tell_reads(&self) {
        if let Err(error) = self.shared.reads.tell(&self.shared.meta).await {
            tracing::debug!(%error, "some access times are lost");
        }
    }
}

/// Tells what is noted, now and then; ends with the client.
pub(crate) fn spawn_teller(client: Weak<Shared>) {
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(TELL_EVERY).await;
            let Some(shared) = client.upgrade() else {
                return;
            };
            if let Err(error) = shared.reads.tell(&shared.meta).await {
                tracing::debug!(%error, "some access times are lost");
            }
        }
    });
}
