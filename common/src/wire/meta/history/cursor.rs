//! The cursors of watchers. From feature level 5 on, a cursor is up to three snapshots whose names describe it.
//!
//! The oldest snapshot is that of the last batch that the watcher has acknowledged. A later one may show no difference to it,
//! and the newest may be the state that the watcher is reporting.

use crate::ids::{InodeId, Uid, Version};
use crate::time::Nanos;
use serde::{Deserialize, Serialize};

const PREFIX: &str = ".watch.";

/// The longest lifetime, in seconds. Any user who may list a directory can keep its deleted data for this long.
pub const LIFETIME_MAX: u32 = 30 * 86_400;

/// The limit on the snapshots of cursors in one directory. One user may have half of them.
pub const SNAPSHOTS_MAX: usize = 1_024;

/// Precedes the machine in the name of a machine's cursor. All machines act as the same two uids.
pub const MACHINE_SEPARATOR: char = '@';

/// The path by which a reader finds a cursor's directory. Shard 0 records it, because a replacement can be in any shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorPath {
    /// The cursor's name.
    pub name: String,
    /// The path.
    pub path: Vec<u8>,
    /// The directory to which it leads now. `None` forgets the path.
    pub dir: Option<InodeId>,
}

/// The name of a cursor's snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CursorName {
    /// The owner.
    pub uid: Uid,
    /// The cursor expires this many seconds after its newest snapshot. Taking one with 0 clears the mark of a lost cursor.
    pub lifetime: u32,
    /// The cluster's incarnation. A restore of the metadata undoes changes that were reported.
    pub incarnation: u16,
    /// Counts the cursor's snapshots. Number 0 stands for an empty directory.
    pub step: u64,
    /// The owner's name for it. That of a temporary cursor starts with `~`.
    pub name: String,
}

impl CursorName {
    /// `None` for an ordinary snapshot.
    pub fn parse(snapshot: &[u8]) -> Option<CursorName> {
        let mut fields = str::from_utf8(snapshot)
            .ok()?
            .strip_prefix(PREFIX)?
            .splitn(5, '.');
        Some(CursorName {
            uid: Uid(fields.next()?.parse().ok()?),
            lifetime: fields.next()?.parse().ok()?,
            incarnation: fields.next()?.parse().ok()?,
            step: fields.next()?.parse().ok()?,
            name: fields.next()?.to_owned(),
        })
    }

    /// The name to request. Earlier feature levels refuse its first byte, which is a slash and is not stored.
    pub fn to_request(&self) -> Vec<u8> {
        let CursorName {
            uid,
            lifetime,
            incarnation,
            step,
            name,
        } = self;
        format!("/{PREFIX}{uid}.{lifetime}.{incarnation}.{step}.{name}").into_bytes()
    }

    /// Like [`CursorName::to_request`], with the mark of [`is_bound`]: a zero before the uid, which earlier releases ignore.
    pub fn to_bound_request(&self) -> Vec<u8> {
        let mut request = self.to_request();
        request.insert(1 + PREFIX.len(), b'0');
        request
    }

    /// The reverse of [`CursorName::to_request`], with the name to store.
    pub fn from_request(request: &[u8]) -> Option<(CursorName, &[u8])> {
        let stored = request.strip_prefix(b"/")?;
        Some((CursorName::parse(stored)?, stored))
    }

    pub fn is_temporary(&self) -> bool {
        self.name.starts_with('~')
    }

    /// When the cursor expires if its newest snapshot is that of version `at`.
    pub fn expires_at(&self, at: Version) -> Nanos {
        Nanos(
            at.time()
                .0
                .saturating_add(i64::from(self.lifetime) * 1_000_000_000),
        )
    }
}

/// Whether a cursor's snapshot was taken by release 0.6.0 or later, which records its [`CursorPath`] and names its machine.
pub fn is_bound(snapshot: &[u8]) -> bool {
    matches!(snapshot.get(PREFIX.len()..), Some([b'0', b'0'..=b'9', ..]))
}

/// Whether a snapshot belongs to a cursor.
pub fn is_cursor(snapshot: &[u8]) -> bool {
    CursorName::parse(snapshot).is_some()
}
