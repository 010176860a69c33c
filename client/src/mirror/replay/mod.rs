//! Applies the difference between two snapshots to the target of a mirror.
//!
//! The plan depends only on snapshots, and each step recognizes its own result. An interrupted replay therefore
//! continues by running again.

mod arrivals;
mod attributes;
mod contents;
mod directories;
mod files;
mod own;
mod plan;
mod repair;
mod settings;

pub(super) use own::clear;
pub(super) use repair::{is_being_repaired, repair};

use super::record::Writer;
use super::snapshots::{self, TEMPORARY};
use crate::client::Client;
use crate::client::namespace::dir::Content;
use crate::client::namespace::{if_found, shown};
use crate::snapshots::side::{Side, each};
use crate::sync::LongFiles;
use crate::tree::{HardLinks, Transfer};
use arrivals::Arrivals;
use plan::{Counterpart, Plan, Surplus};
use quarry_common::checksum::Crc;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, ShardId, Version};
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind, RenameMode, Snapshot};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The number of small files in flight. A longer file takes one more slot for each `SLOT_LEN` bytes.
const SLOTS: usize = 256;
const SLOT_LEN: u64 = 256 << 10;
const SLOTS_PER_FILE_MAX: u64 = 32;

/// The number of further directories that are listed at a time, which hides the round trip to the source.
const LISTINGS: usize = 32;

/// Equal snapshots of the source and of the target. The live target started from the latter.
pub(super) struct Base {
    pub source: Snapshot,
    pub target: Snapshot,
}

/// A name that the target needs.
struct Entry {
    /// The directory in the target.
    parent: InodeId,
    name: Vec<u8>,
    /// The path below the top, for messages.
    path: Vec<u8>,
    /// The inode in the source.
    attr: Attr,
    content: Option<Content>,
    /// Whether an earlier attempt may have made it.
    may_exist: bool,
    /// The target's file that had the name before.
    replaces: Option<InodeId>,
}

/// The state that all tasks of a replay share.
struct Replay {
    source: Side,
    writer: Writer,
    transfer: Arc<Transfer>,
    /// The source's snapshot of the base, or 0.
    since: Version,
    counterparts: HashMap<InodeId, Counterpart>,
    arrivals: Option<Arrivals>,
    /// The copy of each source file with several names, in each shard of the target.
    links: HardLinks<(InodeId, ShardId), InodeId>,
    first_shards: Mutex<HashMap<InodeId, ShardId>>,
    /// The directories that a rollback has recreated. The live tree no longer lists their settings.
    recreated: Mutex<Vec<InodeId>>,
    shard_count: u32,
    slots: Arc<Semaphore>,
    listings: Arc<Semaphore>,
    long_files: LongFiles,
}

/// Makes the target equal to the snapshot `next` of the source. Without a base, the target started empty.
#[inline(never)]
pub(super) fn replay<'a>(
    source: &'a Client,
    base: Option<&'a Base>,
    next: &'a Snapshot,
    writer: &'a mut Writer,
    transfer: &'a Arc<Transfer>,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        match Box::pin(attempt(source, base, next, writer, transfer)).await {
            Err(error) if is_refused_by_quota(&error) => {
                writer.renew().await?;
                settings::lift_quotas(writer).await?;
                Box::pin(attempt(source, base, next, writer, transfer)).await
            }
            done => done,
        }
    })
}

/// The source may be over its quota, and a replay adds before it removes. Quotas also restrict hard links.
fn is_refused_by_quota(error: &Error) -> bool {
    error.code.is_quota() || error.code == Code::CrossDevice
}

/// Makes the target equal to one of its own snapshots. Files share their chunks with it.
pub(super) async fn roll_back(
    writer: &mut Writer,
    to: &Snapshot,
    transfer: &Arc<Transfer>,
) -> Result<()> {
    let Writer {
        client, dir, id, ..
    } = &writer.clone();
    if snapshots::mirror_of(to, TEMPORARY).is_none() {
        snapshots::delete_temporary(client, *dir, *id).await?;
    }
    let now = snapshots::take(client, *dir, &snapshots::name(TEMPORARY, *id, Nanos::now())).await?;
    let base = Base {
        source: now.clone(),
        target: now,
    };
    replay(client, Some(&base), to, writer, transfer).await?;
    snapshots::delete_temporary(&writer.client, *dir, *id).await
}

async fn remove(
    client: &Client,
    parent: InodeId,
    name: &[u8],
    inode: InodeId,
    kind: FileKind,
) -> Result<()> {
    let removed = match kind {
        FileKind::Directory => Box::pin(client.remove_tree_in(parent, name, inode)).await,
        _ => client.unlink_in(parent, name).await,
    };
    if_found(removed).map(drop)
}

/// Unlinks the files with several names in a tree that is about to be removed.
///
/// A removed tree is kept whole for `undelete`, and its names still count as links. A plan relies on the link counts
/// of the target, and the fence on a file's primary name being inside.
async fn unlink_shared(client: &Client, top: InodeId) -> Result<()> {
    let mut level = vec![top];
    while !level.is_empty() {
        let below = each(level, |dir| {
            let client = client.clone();
            async move {
                let mut entries = client.list(dir, true);
                let mut dirs = Vec::new();
                let mut shared = Vec::new();
                while let Some(entry) = entries.next().await? {
                    if entry.kind == FileKind::Directory {
                        dirs.push(entry.inode);
                    } else if entry.attr.is_some_and(|attr| attr.links > 1) {
                        shared.push(entry.name);
                    }
                }
                let unlinked = each(shared, |name| {
                    let client = client.clone();
                    async move { client.unlink_in(dir, &name).await }
                });
                unlinked.await.map(|_| dirs)
            }
        });
        level = below.await?.concat();
    }
    Ok(())
}

pub(super) fn side(client: &Client, snapshot: &Snapshot) -> Side {
    Side {
        client: client.in_snapshot(snapshot, b"/"),
        dir: snapshot.dir,
    }
}

/// Fails if the snapshot was deleted, which makes its entries look removed.
async fn check_exists(side: &Side) -> Result<()> {
    side.client.stat_inode(side.dir).await.map(drop)
}

/// A name that is the same in each attempt of a replay, and that its source does not have.
fn temporary_name(purpose: &str, since: Version, inode: InodeId, name: &[u8]) -> Vec<u8> {
    format!(
        ".quarry-{purpose}-{:x}-{:x}-{:x}",
        since.0,
        inode.0,
        Crc::of(name).0
    )
    .into_bytes()
}

async fn attempt(
    source: &Client,
    base: Option<&Base>,
    next: &Snapshot,
    writer: &Writer,
    transfer: &Arc<Transfer>,
) -> Result<()> {
    let mut plan = match base {
        Some(base) => Box::pin(Plan::new(source, base, next, &writer.client)).await?,
        None => Plan::default(),
    };
    let since = base.map_or(Version(0), |base| base.source.at);
    let replay = Replay::new(side(source, next), since, &mut plan, writer, transfer).await?;
    match base {
        Some(_) => replay.apply(plan).await?,
        None => {
            Box::pin(replay.prune_directories()).await?;
            replay.clone().fill_top().await?;
        }
    }
    Box::pin(replay.copy_settings()).await?;
    check_exists(&replay.source).await
}

impl Replay {
    /// Takes the parts of `plan` that all tasks share.
    async fn new(
        source: Side,
        since: Version,
        plan: &mut Plan,
        writer: &Writer,
        transfer: &Arc<Transfer>,
    ) -> Result<Arc<Replay>> {
        Ok(Arc::new(Replay {
            source,
            writer: writer.clone(),
            transfer: transfer.clone(),
            since,
            counterparts: std::mem::take(&mut plan.counterparts),
            arrivals: plan.arrivals.take(),
            links: HardLinks::default(),
            first_shards: Mutex::default(),
            recreated: Mutex::default(),
            shard_count: writer.client.shard_count().await?,
            slots: Arc::new(Semaphore::new(SLOTS)),
            listings: Arc::new(Semaphore::new(LISTINGS)),
            long_files: LongFiles::new(transfer.rate_limit()),
        }))
    }

    async fn apply(self: &Arc<Self>, plan: Plan) -> Result<()> {
        let exposed = self
            .counterparts
            .iter()
            .filter(|(_, one)| one.may_lose_access());
        let exposed = exposed.map(|(inode, _)| *inode).collect();
        each(exposed, |inode| self.clone().narrow_first(inode)).await?;
        let displaced = plan
            .surplus
            .iter()
            .filter(|surplus| surplus.aside.is_some())
            .cloned()
            .collect();
        each(displaced, |surplus| self.clone().displace(surplus)).await?;
        // A directory moves only after all of its new ancestors have, so no rename forms a cycle.
        for level in plan.directories.into_values() {
            each(level, |entry| self.clone().add_tree(entry)).await?;
        }
        each(plan.files, |entry| self.clone().add_when_free(entry)).await?;
        let of_kind = |is_directory: bool| {
            let all = self.counterparts.iter();
            let some = all.filter(|(_, one)| {
                one.is_modified && (one.new.kind == FileKind::Directory) == is_directory
            });
            some.map(|(inode, _)| *inode).collect::<Vec<_>>()
        };
        // Entries have moved out of the removed directories by now. A removed link must not show its file's new contents.
        each(plan.surplus, |surplus| self.clone().remove(surplus)).await?;
        each(of_kind(false), |inode| self.clone().update(inode)).await?;
        each(of_kind(true), |inode| self.clone().update(inode))
            .await
            .map(drop)
    }

    async fn narrow_first(self: Arc<Self>, inode: InodeId) -> Result<()> {
        let kept = &self.counterparts[&inode];
        let narrowed = self.narrow(kept, kept.has_moved()).await;
        narrowed.map_err(|error| error.context(shown(&kept.path)))
    }

    /// Narrows the access to an inode that the target keeps. [`Replay::update`] widens it.
    async fn narrow(&self, kept: &Counterpart, gets_new_place: bool) -> Result<()> {
        let mut source = kept.new.clone();
        // Only its former directory may have protected its old contents.
        if gets_new_place {
            source.mode &= !0o077;
        }
        match self.writer.client.stat_inode(kept.target.inode).await {
            Ok(now) => self.restrict(&source, &now).await,
            // An earlier attempt has replaced it by a copy in another shard.
            Err(error) if error.code == Code::Stale => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Frees a name for another inode.
    async fn displace(
        self: Arc<Self>,
        Surplus {
            parent,
            name,
            inode,
            aside,
            ..
        }: Surplus,
    ) -> Result<()> {
        let client = &self.writer.client;
        match (if_found(client.lookup(parent, &name).await)?, aside) {
            (Some(there), Some(aside)) if there.inode == inode => {
                client
                    .rename_in((parent, &name), (parent, &aside), RenameMode::Replace)
                    .await
            }
            _ => Ok(()),
        }
    }

    async fn remove(self: Arc<Self>, surplus: Surplus) -> Result<()> {
        let name = surplus.aside.unwrap_or(surplus.name);
        let client = &self.writer.client;
        if surplus.kind == FileKind::Directory {
            match if_found(client.lookup(surplus.parent, &name).await)? {
                Some(there) => {
                    unlink_shared(client, there.inode).await?;
                    if self.set_aside(surplus.parent, &name, there.inode).await? {
                        return Ok(());
                    }
                }
                None => return Ok(()),
            }
        }
        remove(client, surplus.parent, &name, surplus.inode, surplus.kind).await
    }

    async fn add_when_free(self: Arc<Self>, entry: Entry) -> Result<()> {
        let _slots = self.admit(&entry.attr).await?;
        self.add_file(entry).await
    }

    /// Gives an inode that the target keeps its new contents and attributes.
    async fn update(self: Arc<Self>, inode: InodeId) -> Result<()> {
        let file = &self.counterparts[&inode];
        let updated = async {
            let mut now = match self.writer.client.stat_inode(file.target.inode).await {
                // It was replaced by a copy in another shard.
                Err(error) if error.code == Code::Stale && file.new.kind != FileKind::Directory => {
                    return Ok(());
                }
                now => now?,
            };
            // Writes set the time to the present, so the source's time marks a finished file.
            let is_done = now.data_version != file.target.data_version
                && (now.mtime, now.size) == (file.new.mtime, file.new.size);
            if file.new.kind == FileKind::File
                && file.old.data_version != file.new.data_version
                && !is_done
            {
                if self.keeps_readable(&file.path, &file.new, &now).await? {
                    return Ok(());
                }
                now = Box::pin(self.patch(&file.new, now.inode)).await?;
            }
            self.copy_attributes(&file.new, &now).await
        };
        updated
            .await
            .map_err(|error| error.context(shown(&file.path)))
    }

    /// Waits until a file may be in flight.
    async fn admit(&self, file: &Attr) -> Result<OwnedSemaphorePermit> {
        let count = (1 + file.stored / SLOT_LEN).min(SLOTS_PER_FILE_MAX) as u32;
        let slots = self.slots.clone().acquire_many_owned(count).await;
        slots.map_err(|error| Error::bug("the slots of a mirror are closed").with_source(error))
    }

    /// The inode that has the name of an entry now.
    async fn existing(&self, entry: &Entry) -> Result<Option<Attr>> {
        if entry.may_exist {
            if_found(self.writer.client.lookup(entry.parent, &entry.name).await)
        } else {
            Ok(None)
        }
    }

    /// Moves the target's inode to the place of an entry.
    async fn rename(&self, moved: &Counterpart, entry: &Entry) -> Result<()> {
        let from = (moved.place.0, &moved.place.1[..]);
        let to = (entry.parent, &entry.name[..]);
        self.writer
            .client
            .rename_in(from, to, RenameMode::Replace)
            .await
    }

    fn is_rollback(&self) -> bool {
        self.source.client.has_cluster_of(&self.writer.client)
    }
}
