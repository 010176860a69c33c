//! Defines every count as a sum over records.
//!
//! A record contributes the counts that it stores, and its share of the counts of others. A count is right if both
//! sides add up to the same number. A directory's usage is compared with that of its direct children, so no record needs
//! more than one further read. A remote entry counts as a link in its inode's shard, and `borders` checks that it exists.

use super::after;
use crate::engine::txn::load;
use crate::engine::usage::{self, UsageChange};
use crate::format::hidden;
use crate::format::history_records::HistoryRecord;
use crate::format::keys::{self, SystemKey};
use crate::format::records::{
    ChunkRecord, DentryRecord, ExtentRecord, ExtentSource, InodeRecord, NumberRecord, Record,
    UsageRecord,
};
use crate::format::removed_record::RemovedRecord;
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::fsck::{Count, Subject};
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use std::ops::ControlFlow;

/// The side of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The stored value.
    Recorded,
    /// A share of the true value.
    Counted,
}

/// Receives the contributions of records.
pub type Sink<'a> = &'a mut dyn FnMut(Subject, Count, Side, i128);

type Contribute = fn(&dyn KvRead, &[u8], &[u8], Sink<'_>) -> Result<()>;

/// The key ranges of a pass, each as a family and a prefix, with the function that reads their records.
fn sources() -> [(Family, Vec<u8>, Contribute); 12] {
    let old_extents = keys::history_of(Family::Extents, &[]).unwrap_or_default();
    let unreferenced = keys::system(SystemKey::UnreferencedChunks);
    let pending = keys::system(SystemKey::DoomedChunks);
    [
        (Family::Inodes, Vec::new(), inode),
        (Family::Dentries, Vec::new(), dentry),
        (Family::Extents, Vec::new(), extent),
        (Family::History, old_extents, old_extent),
        (Family::Xattrs, Vec::new(), xattr),
        (Family::Usage, Vec::new(), usage),
        (Family::Removed, Vec::new(), removed),
        (Family::Chunks, Vec::new(), chunk),
        (Family::System, unreferenced, |_, _, value, sink| {
            number(Count::UnreferencedChunks, value, sink)
        }),
        (Family::System, keys::unreferenced(), |_, _, _, sink| {
            list_entry(Count::UnreferencedChunks, sink)
        }),
        (Family::System, pending, |_, _, value, sink| {
            number(Count::PendingDeletes, value, sink)
        }),
        (Family::Doomed, Vec::new(), |_, _, _, sink| {
            list_entry(Count::PendingDeletes, sink)
        }),
    ]
}

/// The position of one pass over all records.
#[derive(Debug, Default)]
pub struct Pass {
    source: usize,
    from: Option<Vec<u8>>,
}

impl Pass {
    /// Continues the pass, and returns whether it has ended. `state` must not change between calls.
    pub fn advance(
        &mut self,
        state: &dyn KvRead,
        more: &mut dyn FnMut() -> bool,
        sink: Sink<'_>,
    ) -> Result<bool> {
        for (family, prefix, contribute) in sources().into_iter().skip(self.source) {
            let to = after_prefix(&prefix);
            let from = self.from.take().unwrap_or(prefix);
            try_scan(state, family, &from, to.as_deref(), |key, value| {
                contribute(state, key, value, &mut *sink).map_err(|error| {
                    error.context(format!("key {key:02x?} of the family '{}'", family.name()))
                })?;
                if more() {
                    return Ok(ControlFlow::Continue(()));
                }
                self.from = Some(after(key));
                Ok(ControlFlow::Break(()))
            })?;
            if self.from.is_some() {
                return Ok(false);
            }
            self.source += 1;
        }
        Ok(true)
    }
}

fn inode(state: &dyn KvRead, key: &[u8], value: &[u8], sink: Sink<'_>) -> Result<()> {
    let id = keys::parse_inode(key)?;
    let record = InodeRecord::from_bytes(value)?;
    if record.is_shadow() {
        return shadow(state, id, &record, sink);
    }
    let subject = Subject::Inode(id);
    for (count, recorded) in [
        (Count::Links, u64::from(record.links)),
        (Count::RemovedNames, u64::from(record.removed_names)),
        (Count::Entries, record.entries),
        (Count::Subdirectories, record.subdirectories),
        (Count::Extents, record.extents),
        (Count::StoredBytes, record.stored),
        (Count::XattrNameBytes, u64::from(record.xattr_names_len)),
    ] {
        sink(subject, count, Side::Recorded, recorded.into());
    }
    if id == InodeId::ROOT || hidden::is_hidden(id) || record.parent.shard() != id.shard() {
        // These have one link and no name in this shard.
        sink(subject, Count::Links, Side::Counted, 1);
    }
    let mut total = UsageChange::file(record.size);
    if record.is_directory() {
        let below: Option<UsageRecord> = load(state, Family::Usage, key)?;
        total = below.unwrap_or_default().into();
        total.directories = total.directories.wrapping_add(1);
    }
    if record.parent != id {
        usage_of(record.parent, Side::Counted, total, sink);
    }
    if record.removed_name().is_some() {
        let kept = total.bytes.wrapping_add(total.removed);
        sink(subject, Count::KeptBytes, Side::Counted, kept);
    }
    Ok(())
}

/// A shadow has no counts of its own, and only passes on the usage below it.
fn shadow(state: &dyn KvRead, id: InodeId, record: &InodeRecord, sink: Sink<'_>) -> Result<()> {
    let below: Option<UsageRecord> = load(state, Family::Usage, &keys::inode(id))?;
    let total: UsageChange = below.unwrap_or_default().into();
    if let Some(directory) = usage::removed_from(record) {
        let kept = UsageChange::removed(total.bytes.wrapping_add(total.removed));
        usage_of(directory, Side::Counted, kept, sink);
    }
    if record.parent != id {
        usage_of(record.parent, Side::Counted, total, sink);
    }
    Ok(())
}

fn dentry(_: &dyn KvRead, key: &[u8], value: &[u8], sink: Sink<'_>) -> Result<()> {
    let directory = keys::parse_dentry(key)?.0;
    let parent = Subject::Inode(directory);
    let record = DentryRecord::from_bytes(value)?;
    if record.inode.shard() == directory.shard() {
        sink(Subject::Inode(record.inode), Count::Links, Side::Counted, 1);
    }
    sink(parent, Count::Entries, Side::Counted, 1);
    if record.kind == FileKind::Directory {
        sink(parent, Count::Subdirectories, Side::Counted, 1);
    }
    Ok(())
}

fn extent(_: &dyn KvRead, key: &[u8], value: &[u8], sink: Sink<'_>) -> Result<()> {
    let file = Subject::Inode(keys::parse_extent(key)?.0);
    let record = ExtentRecord::from_bytes(value)?;
    sink(file, Count::Extents, Side::Counted, 1);
    sink(file, Count::StoredBytes, Side::Counted, record.len.into());
    reference(&record, sink);
    Ok(())
}

fn old_extent(_: &dyn KvRead, _: &[u8], value: &[u8], sink: Sink<'_>) -> Result<()> {
    if let Some(old) = HistoryRecord::from_bytes(value)?.value {
        reference(&ExtentRecord::from_bytes(&old)?, sink);
    }
    Ok(())
}

fn reference(extent: &ExtentRecord, sink: Sink<'_>) {
    if let ExtentSource::Chunk { pool, chunk, .. } = extent.source {
        let subject = Subject::Chunk(pool, chunk);
        let len = extent.len.into();
        sink(subject, Count::References, Side::Counted, 1);
        sink(subject, Count::ReferencedBytes, Side::Counted, len);
    }
}

fn xattr(_: &dyn KvRead, key: &[u8], _: &[u8], sink: Sink<'_>) -> Result<()> {
    let (inode, name) = keys::parse_xattr(key)?;
    let subject = Subject::Inode(inode);
    let len = name.len() as i128 + 1;
    sink(subject, Count::XattrNameBytes, Side::Counted, len);
    Ok(())
}

fn usage(_: &dyn KvRead, key: &[u8], value: &[u8], sink: Sink<'_>) -> Result<()> {
    let recorded = UsageRecord::from_bytes(value)?.into();
    usage_of(keys::parse_inode(key)?, Side::Recorded, recorded, sink);
    Ok(())
}

fn usage_of(directory: InodeId, side: Side, usage: UsageChange, sink: Sink<'_>) {
    let subject = Subject::Inode(directory);
    sink(subject, Count::UsageBytes, side, usage.bytes);
    sink(subject, Count::UsageFiles, side, usage.files.into());
    let directories = usage.directories.into();
    sink(subject, Count::UsageDirectories, side, directories);
    sink(subject, Count::UsageRemovedBytes, side, usage.removed);
}

fn removed(_: &dyn KvRead, key: &[u8], value: &[u8], sink: Sink<'_>) -> Result<()> {
    let directory = keys::parse_removed(key)?.0;
    let record = RemovedRecord::from_bytes(value)?;
    let subject = Subject::Inode(record.inode);
    let bytes = record.bytes.cast_signed();
    sink(subject, Count::RemovedNames, Side::Counted, 1);
    sink(subject, Count::KeptBytes, Side::Recorded, bytes);
    usage_of(directory, Side::Counted, UsageChange::removed(bytes), sink);
    Ok(())
}

fn chunk(_: &dyn KvRead, key: &[u8], value: &[u8], sink: Sink<'_>) -> Result<()> {
    let (pool, chunk) = keys::parse_chunk(key)?;
    let subject = Subject::Chunk(pool, chunk);
    let record = ChunkRecord::from_bytes(value)?;
    let (references, bytes) = (record.references.into(), record.referenced.into());
    sink(subject, Count::References, Side::Recorded, references);
    sink(subject, Count::ReferencedBytes, Side::Recorded, bytes);
    if let Some((pool, chunk)) = record.forwarded_to() {
        let target = Subject::Chunk(pool, chunk);
        let len = record.len.into();
        sink(target, Count::References, Side::Counted, 1);
        sink(target, Count::ReferencedBytes, Side::Counted, len);
    }
    Ok(())
}

fn number(count: Count, value: &[u8], sink: Sink<'_>) -> Result<()> {
    let recorded = NumberRecord::from_bytes(value)?.0.into();
    sink(Subject::Cluster, count, Side::Recorded, recorded);
    Ok(())
}

fn list_entry(count: Count, sink: Sink<'_>) -> Result<()> {
    sink(Subject::Cluster, count, Side::Counted, 1);
    Ok(())
}
