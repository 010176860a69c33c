//! Names an inode for a report, whether it is live, removed or only in a snapshot.

use crate::engine::history::{AtSnapshot, Table};
use crate::engine::txn::load;
use crate::format::history_records::{CoverRecord, HistoryRecord, SnapshotRecord};
use crate::format::keys::{self, CoverKey};
use crate::format::records::{InodeRecord, SnapshotRange};
use quarry_common::Result;
use quarry_common::ids::{InodeId, Version};
use quarry_common::limits::PATH_LEN_MAX;
use quarry_common::wire::meta::fsck::Kept;
use quarry_metaserver_store::{Family, KvRead};

/// Finds paths in one view of the state.
pub struct Paths<'a> {
    state: &'a dyn KvRead,
    /// Loaded on first use.
    snapshots: Option<Table>,
}

/// The way from an inode up to a directory.
struct Ascent {
    /// The names, each after a slash. A path that is too long begins with `...`.
    path: Vec<u8>,
    /// `Unnamed` if the way does not lead to the directory.
    kept: Kept,
    /// The snapshots that hold the inode through names that it or its ancestors have lost.
    past: Vec<SnapshotRange>,
}

impl<'a> Paths<'a> {
    pub fn new(state: &'a dyn KvRead) -> Paths<'a> {
        Paths {
            state,
            snapshots: None,
        }
    }

    /// Why an inode exists, and its path. The path is empty if there is none.
    pub fn of(&mut self, inode: InodeId) -> Result<(Kept, Vec<u8>)> {
        let Ascent { path, kept, past } = ascend(self.state, inode, InodeId::ROOT)?;
        if kept != Kept::Unnamed {
            return Ok((kept, if path.is_empty() { b"/".to_vec() } else { path }));
        }
        let table = self.snapshots()?;
        let newest = past.iter().filter_map(|range| table.within(*range).last());
        let newest = newest.max().copied();
        Ok(match self.in_snapshot(inode, newest.into_iter())? {
            Some(path) => (Kept::Snapshot, path),
            None => (Kept::Unnamed, Vec::new()),
        })
    }

    /// The inode's path in the newest snapshot that shows a record which was replaced at `until`. `None` if all of them
    /// were deleted.
    pub fn of_old(
        &mut self,
        inode: InodeId,
        old: &HistoryRecord,
        until: Version,
    ) -> Result<Option<Vec<u8>>> {
        let key = keys::cover(CoverKey::Record(old.cover));
        let cover: Option<CoverRecord> = load(self.state, Family::Covers, &key)?;
        let all = cover.into_iter().flat_map(|cover| cover.snapshots);
        self.in_snapshot(inode, all.filter(|at| (old.since..until).contains(at)))
    }

    fn snapshots(&mut self) -> Result<&Table> {
        Ok(match &mut self.snapshots {
            Some(known) => known,
            empty => empty.insert(Table::load(self.state, Version(0))?),
        })
    }

    fn in_snapshot(
        &mut self,
        inode: InodeId,
        candidates: impl Iterator<Item = Version>,
    ) -> Result<Option<Vec<u8>>> {
        let state = self.state;
        let snapshots = self.snapshots()?;
        let existing = candidates.filter_map(|at| Some((at, snapshots.directory(at)?)));
        let Some((at, dir)) = existing.max() else {
            return Ok(None);
        };
        let record: Option<SnapshotRecord> =
            load(state, Family::Snapshots, &keys::snapshot(dir, at))?;
        let name = record.map(|record| record.name).unwrap_or_default();
        let top = ascend(state, dir, InodeId::ROOT)?.path;
        let inside = ascend(&AtSnapshot::new(state, at), inode, dir)?;
        let inside = match inside.kept {
            Kept::Live => inside.path,
            // The snapshot holds the file through a hard link, and its primary name is elsewhere.
            _ => format!("/(inode {inode})").into_bytes(),
        };
        Ok(Some([&top[..], b"/.snapshot/", &name, &inside].concat()))
    }
}

fn ascend(state: &dyn KvRead, inode: InodeId, top: InodeId) -> Result<Ascent> {
    let mut at = inode;
    let mut kept = Kept::Live;
    let mut past = Vec::new();
    let mut names = Vec::new();
    let mut len = 0;
    // The limit also ends a cycle in a damaged state.
    while at != top && len <= PATH_LEN_MAX {
        let Some(record) = load::<InodeRecord>(state, Family::Inodes, &keys::inode(at))? else {
            kept = Kept::Unnamed;
            break;
        };
        past.extend(record.past_ranges());
        let (parent, name) = match record.removed_name().map(keys::parse_removed) {
            Some(Ok((parent, name, _))) => {
                kept = Kept::Removed;
                (parent, name)
            }
            _ if record.parent == at => {
                kept = Kept::Unnamed;
                break;
            }
            _ => (record.parent, &record.name[..]),
        };
        len += name.len() + 1;
        names.push([&b"/"[..], name].concat());
        at = parent;
    }
    if at != top && len > PATH_LEN_MAX {
        names.push(b"...".to_vec());
    }
    names.reverse();
    let path = names.concat();
    Ok(Ascent { path, kept, past })
}
