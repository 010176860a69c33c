//! Backfills the placement groups that one disk has joined, by executing the actions of
//! [`super::core`].

use super::core::{Action, Core, Group};
use super::fetch::{ExpectedChunk, Outcome, has};
use super::list::{self, Page};
use super::moves::{self, BackfillWorker};
use crate::disk::Disk;
use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::read::replica_info;
use quarry_common::ids::{ChunkId, Epoch, PgId};
use quarry_common::wire::data::{DataReply, DataRequest, ListChunks, ListedChunk, ReplicaInfo};
use quarry_common::wire::meta::{CommittedChunk, Complete, MetaBody, MetaReply};
use quarry_common::{Error, Result};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How often waiting work is checked.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// The timeout for a reply from the metaservers.
const META_WAIT: Duration = Duration::from_secs(5);

/// How many chunks are looked up on the local disk in one operation.
const SCANNED_MAX: usize = 256;

/// A completed action.
enum Event {
    Page(u64, Result<LocalPage>),
    Copied(Group, Epoch, ExpectedChunk, Outcome),
    Committed(Group, Epoch, Result<Committed>),
    Reported(Result<()>),
}

impl Event {
    /// The outcome that `quarry status` shows. A listing that succeeds does not mean that the copies do.
    fn outcome(&self) -> Option<Result<(), &Error>> {
        match self {
            Event::Page(_, Err(error))
            | Event::Copied(.., Outcome::Later(error))
            | Event::Committed(.., Err(error))
            | Event::Reported(Err(error)) => Some(Err(error)),
            Event::Copied(..) => Some(Ok(())),
            _ => None,
        }
    }
}

/// A page of a listing, with the local state of each chunk.
struct LocalPage {
    chunks: Vec<(PgId, ListedChunk, Option<ReplicaInfo>)>,
    next: Option<(PgId, ChunkId)>,
}

/// A page of the metaservers' listing, with whether the local disk has each chunk.
struct Committed {
    chunks: Vec<(CommittedChunk, bool)>,
    next: Option<ChunkId>,
}

/// Backfills the groups of a disk until it is dropped. Cancel-safe: a partial copy is discarded.
pub async fn run(node: Arc<Node>, disk: Disk, metaservers: Metaservers) {
    let began = Instant::now();
    let mut core = Core::new(disk.identity().disk);
    let mut changes = node.membership.changes();
    let mut tasks: JoinSet<Event> = JoinSet::new();
    let mut progress = Progress::default();
    let mut shown = BackfillWorker::register(&node, "backfill", disk.identity().disk);
    let mut has_changed = true;
    let mut lost = BTreeSet::new();
    loop {
        if has_changed {
            let map = Arc::clone(&changes.borrow_and_update());
            core.handle_groups(&map, &node.filling.of(&map, disk.identity().disk));
            has_changed = false;
        }
        // New work may follow from each event.
        for action in core.next(began.elapsed()) {
            carry_out(&node, &disk, &metaservers, action, &mut tasks);
        }
        progress.note(&core, disk.identity().disk);
        shown.update(&node, core.backfilling());
        tokio::select! {
            changed = changes.changed() => {
                if changed.is_err() {
                    return;
                }
                has_changed = true;
            }
            Some(event) = tasks.join_next() => match event {
                Ok(event) => {
                    if let Some(outcome) = event.outcome() {
                        shown.worker.record(outcome);
                    }
                    handle(&mut core, event, began.elapsed());
                }
                Err(error) => tracing::error!("a repair task failed: {error}"),
            },
            () = tokio::time::sleep(CHECK_EVERY), if core.backfilling() > 0 || !lost.is_empty() => {}
        }
        // Pass lost chunks to the repair loop, which keeps searching for them while they are referenced.
        lost.extend(core.take_lost());
        let id = disk.identity().disk;
        lost.retain(|(pool, chunk)| !node.suspects.put(id, *pool, *chunk));
    }
}

fn carry_out(
    node: &Arc<Node>,
    disk: &Disk,
    metaservers: &Metaservers,
    action: Action,
    tasks: &mut JoinSet<Event>,
) {
    let node = Arc::clone(node);
    let disk = disk.clone();
    let metaservers = metaservers.clone();
    match action {
        Action::List(id, wanted) => {
            tasks.spawn(async move {
                let page = page(&node, wanted.clone()).await;
                let page = match page {
                    Ok(page) => with_own(&node, &disk, &wanted, page).await,
                    Err(error) => {
                        tracing::debug!("cannot list disk {}: {error}", wanted.disk);
                        Err(error)
                    }
                };
                Event::Page(id, page)
            });
        }
        Action::Copy {
            group,
            epoch,
            wanted,
            sources,
        } => {
            tasks.spawn(async move {
                let outcome = moves::copy(&node, &disk, wanted, &sources).await;
                if let Outcome::Later(error) = &outcome {
                    tracing::debug!("cannot copy chunk {} now: {error}", wanted.chunk);
                }
                Event::Copied(group, epoch, wanted, outcome)
            });
        }
        Action::Ask { group, epoch, from } => {
            tasks.spawn(async move {
                let committed = ask(&node, &disk, metaservers, group, from).await;
                Event::Committed(group, epoch, committed)
            });
        }
        Action::Report(complete) => {
            tasks.spawn(async move { Event::Reported(report(&node, metaservers, complete).await) });
        }
    }
}

fn handle(core: &mut Core, event: Event, now: Duration) {
    match event {
        Event::Page(id, Ok(page)) => core.handle_page(id, &page.chunks, page.next),
        Event::Page(id, Err(error)) => core.handle_list_failure(id, &error, now),
        Event::Copied(group, epoch, wanted, outcome) => {
            core.handle_copy(group, epoch, wanted, &outcome, now);
        }
        Event::Committed(group, epoch, Ok(page)) => {
            core.handle_committed(group, epoch, &page.chunks, page.next);
        }
        // Expected after a restore, until all disks have been searched.
        Event::Committed(group, epoch, Err(error)) if error.code == quarry_common::Code::Busy => {
            core.handle_ask_failure(group, epoch, now);
        }
        Event::Committed(group, epoch, Err(error)) => {
            let (pool, pg) = group;
            tracing::warn!(
                "cannot list the referenced chunks of placement group {pool}.{pg} yet: {error}"
            );
            core.handle_ask_failure(group, epoch, now);
        }
        Event::Reported(Ok(())) => {}
        Event::Reported(Err(error)) => {
            tracing::debug!("cannot report a completed backfill: {error}")
        }
    }
}

/// Lists one page of a local or remote disk.
///
/// # Errors
/// The source's error, or a connection failure.
pub async fn page(node: &Node, wanted: ListChunks) -> Result<Page> {
    if node.disks.find(wanted.disk).is_ok() {
        return list::page(node, wanted).await;
    }
    let map = node.membership.map();
    let (found, server) = map.disk(wanted.disk)?;
    let request = DataRequest::List(wanted.clone());
    let reply = node.call(found.server, &server.address, &request).await?;
    let DataReply::Listed { chunks, next } = reply else {
        return Err(Error::malformed("unexpected reply type"));
    };
    // The cursor must move, and the page must stay within the requested groups. Otherwise a listing might never end, or
    // be counted for other groups.
    let asked = |pg: &PgId| wanted.groups.iter().any(|(group, _)| group == pg);
    let goes_on = next.is_none_or(|next| Some(next) != wanted.from && asked(&next.0));
    if !goes_on || !chunks.iter().all(|(pg, _)| asked(pg)) {
        return Err(Error::malformed(
            "the listing covers other placement groups than requested",
        ));
    }
    Ok(Page { chunks, next })
}

/// Adds the state of the local replica to each listed chunk.
async fn with_own(node: &Node, disk: &Disk, wanted: &ListChunks, page: Page) -> Result<LocalPage> {
    let pool = wanted.pool;
    let Page { chunks, next } = page;
    let look = move |disk: &Disk| {
        let with_own = chunks.into_iter().map(|(pg, listed)| {
            let own = disk.stat(pool, listed.chunk)?;
            Ok((pg, listed, own.map(replica_info)))
        });
        let chunks = with_own.collect::<Result<Vec<_>>>()?;
        Ok(LocalPage { chunks, next })
    };
    node.turns.take(disk, look).await
}

/// Fetches a page of a group's referenced chunks, and checks which of them the local disk has.
async fn ask(
    node: &Node,
    disk: &Disk,
    metaservers: Metaservers,
    (pool, pg): Group,
    from: Option<ChunkId>,
) -> Result<Committed> {
    let listing = crate::gc::comparison::Page::begin(node, (pool, pg), from);
    let (page, next) = referenced(node, metaservers, (pool, pg), from).await?;
    let listed = page.iter().map(|committed| committed.chunk).collect();
    listing.compare(node, disk, listed, next).await?;
    let mut chunks = Vec::with_capacity(page.len());
    for some in page.chunks(SCANNED_MAX) {
        let some = some.to_vec();
        let look = move |disk: &Disk| {
            let with_own = some.into_iter().map(|committed| {
                let CommittedChunk { chunk, len, crc } = committed;
                let wanted = ExpectedChunk {
                    pool,
                    chunk,
                    len,
                    crc,
                };
                Ok((committed, has(disk, wanted)?))
            });
            with_own.collect::<Result<Vec<_>>>()
        };
        chunks.extend(node.turns.take(disk, look).await?);
    }
    Ok(Committed { chunks, next })
}

/// Fetches a page of a group's referenced chunks, starting at `from`.
///
/// # Errors
/// Those of the metaservers.
pub async fn referenced(
    node: &Node,
    metaservers: Metaservers,
    (pool, pg): Group,
    from: Option<ChunkId>,
) -> Result<(Vec<CommittedChunk>, Option<ChunkId>)> {
    metaservers.learn(&node.membership.map().topology.metaservers);
    let body = MetaBody::GroupChunks { pool, pg, from };
    match metaservers.call(body, META_WAIT).await? {
        MetaReply::GroupChunks { chunks, next } if next.is_none() || next != from => {
            Ok((chunks, next))
        }
        _ => Err(Error::malformed("unexpected reply type")),
    }
}

pub(crate) async fn report(
    node: &Node,
    metaservers: Metaservers,
    complete: Vec<Complete>,
) -> Result<()> {
    metaservers.learn(&node.membership.map().topology.metaservers);
    let body = MetaBody::ReportComplete(complete);
    match metaservers.call(body, META_WAIT).await? {
        MetaReply::Noted => Ok(()),
        _ => Err(Error::malformed("unexpected reply type")),
    }
}

/// Logs the progress of backfill.
#[derive(Default)]
struct Progress {
    filling: usize,
    said_at: Option<Instant>,
}

impl Progress {
    fn note(&mut self, core: &Core, disk: quarry_common::ids::DiskId) {
        let filling = core.backfilling();
        let due = self.said_at.is_none_or(|at| at.elapsed() >= SAY_EVERY);
        if filling != self.filling && (due || filling == 0 || self.filling == 0) {
            tracing::info!("disk {disk} is backfilling {filling} placement groups");
            self.filling = filling;
            self.said_at = Some(Instant::now());
        }
    }
}

/// How often progress is logged.
const SAY_EVERY: Duration = Duration::from_secs(10);
