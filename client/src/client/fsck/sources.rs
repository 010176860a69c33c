//! Lists the chunks to check: all that are referenced, or those of the files in a tree.

use super::examine::{Checker, Examined, task_failed};
use crate::client::Client;
use crate::client::namespace::shown;
use crate::client::namespace::walk::{Step, Walk, WalkDir, WalkEntry};
use crate::file::extents::Window;
use quarry_common::error::{Code, Result};
use quarry_common::ids::{ChunkId, InodeId, PgId, PoolId, ShardId};
use quarry_common::limits::FILE_LEN_MAX;
use quarry_common::task::BoxFuture;
use quarry_common::wire::data::inspect::CHECK_CHUNKS_MAX;
use quarry_common::wire::meta::fsck::{FsckOp, Subject};
use quarry_common::wire::meta::{ExtentSource, FileKind, View};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The limit on the slices of a pool that are checked concurrently. Each keeps the disks of a few groups busy.
const SLICES_MAX: usize = 64;

/// The limit on the files whose extents are fetched concurrently.
const FILES_AT_ONCE: usize = 16;

/// How many chunks a walk remembers, so that it checks one that several files share only once.
const REMEMBERED_MAX: usize = 1 << 18;

/// The chunks that a check covers.
pub enum Scope {
    /// Every referenced chunk, including those of snapshots and removed files.
    Cluster,
    /// The files at or below a path, as the client sees them.
    Tree(Box<(Client, WalkEntry)>),
}

impl Scope {
    pub async fn of(client: &Client, path: Option<&[u8]>) -> Result<Scope> {
        let Some(path) = path else {
            return Ok(Scope::Cluster);
        };
        let client = client.for_path(path).await?;
        let attr = client.stat(path).await?;
        Ok(match (attr.inode, client.view()) {
            (InodeId::ROOT, View::Live) => Scope::Cluster,
            _ => Scope::Tree(Box::new((client, WalkEntry::top(path, attr)))),
        })
    }

    /// Checks the chunks and sends the results. Returns those of `subjects` that are outside the scope.
    #[inline(never)]
    pub fn check(
        self,
        checker: Arc<Checker>,
        subjects: BTreeSet<Subject>,
        results: mpsc::Sender<Examined>,
    ) -> BoxFuture<'static, Result<BTreeSet<Subject>>> {
        Box::pin(async move {
            let Scope::Tree(tree) = self else {
                check_cluster(&checker, &results).await?;
                return Ok(BTreeSet::new());
            };
            let (client, top) = *tree;
            let mut tree = Tree {
                checker,
                results,
                client,
                outside: subjects,
                fetches: JoinSet::new(),
                seen: HashSet::new(),
                batches: BTreeMap::new(),
            };
            Box::pin(tree.check(top)).await?;
            Ok(tree.outside)
        })
    }
}

async fn check_cluster(checker: &Arc<Checker>, results: &mpsc::Sender<Examined>) -> Result<()> {
    let map = checker.client.refresh_map().await?;
    let shards = checker.client.all_shards().await?;
    for (&pool, settings) in &map.topology.pools {
        let groups_at_once = map.topology.disks.len() / settings.redundancy.members().max(1);
        let count = groups_at_once.next_power_of_two().min(SLICES_MAX) as u32;
        let mut slices = JoinSet::new();
        for slice in 0..count {
            let slice = (PgId(slice), count);
            let checking = check_slice(
                Arc::clone(checker),
                shards.clone(),
                pool,
                slice,
                results.clone(),
            );
            slices.spawn(checking);
        }
        while let Some(done) = slices.join_next().await {
            done.map_err(task_failed)??;
        }
    }
    Ok(())
}

/// Checks a range of the pool's hash order, which a split of the placement groups does not change.
async fn check_slice(
    checker: Arc<Checker>,
    shards: Vec<ShardId>,
    pool: PoolId,
    slice: (PgId, u32),
    results: mpsc::Sender<Examined>,
) -> Result<()> {
    for shard in shards {
        let mut from = None;
        loop {
            let page = checker
                .page(shard, FsckOp::Chunks { pool, slice, from })
                .await?;
            let access = checker.access(pool, &page).await?;
            checker.check(&access, &page.chunks, &results).await?;
            from = page.next;
            if from.is_none() {
                break;
            }
        }
    }
    Ok(())
}

/// The chunks of a range of a file, and the offset at which its next range begins.
type FileRange = (Vec<(PoolId, ChunkId)>, Option<u64>);

pub async fn chunks_from(client: &Client, file: InodeId, offset: u64) -> Result<FileRange> {
    let window = Window::fetch_to(&client.context, file, offset, FILE_LEN_MAX).await?;
    let sources = window.extents().iter().map(|extent| &extent.source);
    let chunks = sources.filter_map(|source| match source {
        ExtentSource::Chunk { pool, chunk, .. } => Some((*pool, *chunk)),
        ExtentSource::Inline(_) => None,
    });
    let next = Some(window.end()).filter(|end| offset < *end && *end < window.size);
    Ok((chunks.collect(), next))
}

/// The check of a tree.
struct Tree {
    checker: Arc<Checker>,
    results: mpsc::Sender<Examined>,
    client: Client,
    outside: BTreeSet<Subject>,
    fetches: JoinSet<Result<Option<(WalkEntry, FileRange)>>>,
    seen: HashSet<(PoolId, ChunkId)>,
    batches: BTreeMap<PoolId, Vec<ChunkId>>,
}

/// Turns the error for something that was deleted during the walk into `None`.
fn unless_gone<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if matches!(error.code, Code::NotFound | Code::Stale) => Ok(None),
        result => result.map(Some),
    }
}

impl Tree {
    async fn check(&mut self, top: WalkEntry) -> Result<()> {
        if let Some(top) = self.visit(top).await? {
            let mut walk = Walk::new(top);
            while let Some(step) = walk.next().await {
                let entry = match step {
                    Step::Entry(entry) => unless_gone(entry)?,
                    Step::Leave(_, listed) => unless_gone(listed).map(|_| None)?,
                };
                if let Some(entry) = entry
                    && let Some(directory) = self.visit(entry).await?
                {
                    walk.enter(directory);
                }
            }
        }
        self.collect_until(0).await?;
        while let Some((pool, chunks)) = self.batches.pop_first() {
            self.check_batch(pool, chunks).await?;
        }
        Ok(())
    }

    /// Starts on the extents of a file, or returns the listing of a directory.
    async fn visit(&mut self, entry: WalkEntry) -> Result<Option<WalkDir>> {
        self.outside.remove(&Subject::Inode(entry.attr.inode));
        match entry.attr.kind {
            FileKind::Directory => return Ok(Some(WalkDir::new(&self.client, entry))),
            FileKind::File if entry.attr.size > 0 => self.fetch(entry, 0),
            _ => {}
        }
        self.collect_until(FILES_AT_ONCE - 1).await?;
        Ok(None)
    }

    fn fetch(&mut self, file: WalkEntry, offset: u64) {
        let client = self.client.clone();
        self.fetches.spawn(async move {
            let fetched = chunks_from(&client, file.attr.inode, offset).await;
            let fetched = unless_gone(fetched).map_err(|error| error.context(shown(&file.path)))?;
            Ok(fetched.map(|range| (file, range)))
        });
    }

    /// Handles the results of fetches until at most `left` are running.
    async fn collect_until(&mut self, left: usize) -> Result<()> {
        while self.fetches.len() > left
            && let Some(done) = self.fetches.join_next().await
        {
            let Some((file, (chunks, next))) = done.map_err(task_failed)?? else {
                continue;
            };
            if let Some(offset) = next {
                self.fetch(file, offset);
            }
            for (pool, chunk) in chunks {
                self.add(pool, chunk).await?;
            }
        }
        Ok(())
    }

    async fn add(&mut self, pool: PoolId, chunk: ChunkId) -> Result<()> {
        self.outside.remove(&Subject::Chunk(pool, chunk));
        if self.seen.len() == REMEMBERED_MAX {
            self.seen.clear();
        }
        if !self.seen.insert((pool, chunk)) {
            return Ok(());
        }
        let batch = self.batches.entry(pool).or_default();
        batch.push(chunk);
        if batch.len() < CHECK_CHUNKS_MAX {
            return Ok(());
        }
        let batch = std::mem::take(batch);
        self.check_batch(pool, batch).await
    }

    async fn check_batch(&mut self, pool: PoolId, chunks: Vec<ChunkId>) -> Result<()> {
        let (access, chunks) = self.checker.lookup(pool, chunks).await?;
        Box::pin(self.checker.check(&access, &chunks, &self.results)).await
    }
}
