//! Answers the requests of `quarry fsck`. Each one reads for a short time, so that neither it nor other requests time
//! out.

use super::caller::Peer;
use crate::serve::ShardService;
use crate::shards::map_copy::{group_chunks, listed};
use crate::shards::reads;
use quarry_common::ids::{ChunkId, PoolId, Version};
use quarry_common::token::{Access, Capability};
use quarry_common::version::Feature;
use quarry_common::wire::meta::CodedChunk;
use quarry_common::wire::meta::fsck::{ChunkPage, FsckOp, FsckReply, LOOKUP_LEN_MAX, WrongCounts};
use quarry_common::{Code, Error, Result, task};
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::records::ChunkRecord;
use quarry_metaserver_state::fsck::{self, Findings, Limits, Recount};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::{Family, KvRead, blocking};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// How long one request scans.
const STEP: Duration = Duration::from_millis(100);

/// The limit on unfinished recounts, each of which pins a view of the state, and on results that are kept.
const RECOUNTS_MAX: usize = 4;

/// A recount is dropped when its client has been silent for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// The recounts by their numbers. They take their steps one at a time.
#[derive(Default)]
pub(super) struct Recounts(Arc<Mutex<BTreeMap<u64, Job>>>);

struct Job {
    stage: Stage,
    used_at: Instant,
}

enum Stage {
    /// All steps read the same view, so commands that are applied meanwhile cannot make a count look wrong.
    Running(Box<dyn KvRead>, Box<Recount>),
    Finished(Findings),
}

impl Job {
    fn is_running(&self) -> bool {
        matches!(self.stage, Stage::Running(..))
    }

    fn advance(&mut self) -> Result<Option<WrongCounts>> {
        if let Stage::Running(view, recount) = &mut self.stage
            && let Some(findings) = recount.advance(&**view, &mut one_step())?
        {
            self.stage = Stage::Finished(findings);
        }
        self.used_at = Instant::now();
        Ok(match &self.stage {
            Stage::Running(..) => None,
            Stage::Finished(findings) => Some(findings.wrong.clone()),
        })
    }
}

impl Recounts {
    /// Takes a step of a recount, which starts on `view()` if it is new.
    async fn advance(
        &self,
        number: u64,
        view: impl FnOnce() -> Box<dyn KvRead>,
    ) -> Result<Option<WrongCounts>> {
        let mut jobs = self.0.lock().await;
        let mut job = match jobs.remove(&number) {
            Some(job) => job,
            None => {
                make_space(&mut jobs)?;
                self.drop_when_abandoned(number);
                Job {
                    stage: Stage::Running(view(), Box::new(Recount::new(Limits::default()))),
                    used_at: Instant::now(),
                }
            }
        };
        let result = blocking(|| job.advance())?;
        jobs.insert(number, job);
        Ok(result)
    }

    fn drop_when_abandoned(&self, number: u64) {
        let jobs = Arc::downgrade(&self.0);
        task::spawn(async move {
            loop {
                tokio::time::sleep(ABANDONED_AFTER / 4).await;
                let Some(jobs) = jobs.upgrade() else { return };
                let mut jobs = jobs.lock().await;
                let job = jobs.get(&number);
                if job.is_none_or(|job| job.used_at.elapsed() >= ABANDONED_AFTER) {
                    jobs.remove(&number);
                    return;
                }
            }
        });
    }

    async fn findings(&self, number: u64) -> Result<Findings> {
        match self.0.lock().await.get(&number).map(|job| &job.stage) {
            Some(Stage::Finished(findings)) => Ok(findings.clone()),
            _ => Err(Error::new(
                Code::Stale,
                "the leader no longer has this recount: run 'quarry fsck' again",
            )),
        }
    }
}

/// Drops the oldest result if too many are kept. Fails with `Busy` if too many recounts are running.
fn make_space(jobs: &mut BTreeMap<u64, Job>) -> Result<()> {
    let running = jobs.values().filter(|job| job.is_running()).count();
    if running >= RECOUNTS_MAX {
        let text = format!(
            "{RECOUNTS_MAX} other runs of 'quarry fsck' are checking the counts: try again later, or use --no-counts"
        );
        return Err(Error::new(Code::Busy, text));
    }
    let finished = jobs.iter().filter(|(_, job)| !job.is_running());
    let oldest = finished.min_by_key(|(_, job)| job.used_at);
    if let Some((&oldest, _)) = oldest.filter(|_| jobs.len() - running >= RECOUNTS_MAX) {
        jobs.remove(&oldest);
    }
    Ok(())
}

/// A function that returns true for the duration of one step.
fn one_step() -> impl FnMut() -> bool {
    let until = Instant::now() + STEP;
    move || Instant::now() < until
}

impl ShardService {
    /// Answers a request of `quarry fsck`.
    pub(super) async fn fsck(&self, peer: &Peer, op: FsckOp) -> Result<FsckReply> {
        self.consensus.read_barrier().await?;
        self.check_admin(peer)?;
        match op {
            FsckOp::Chunks { pool, slice, from } => {
                let (pg, count) = slice;
                if !count.is_power_of_two() || pg.0 >= count {
                    let text = format!("there is no slice {pg} of {count} in a pool");
                    return Err(Error::new(Code::Invalid, text));
                }
                let (chunks, next) =
                    blocking(|| group_chunks(&*self.kv.view(), pool, slice, from))?;
                self.fsck_page(peer, pool, chunks, next)
            }
            FsckOp::Lookup { pool, chunks } => {
                let chunks = blocking(|| referenced(&*self.kv.view(), pool, &chunks))?;
                self.fsck_page(peer, pool, chunks, None)
            }
            FsckOp::Files { selection, from } => {
                let (files, next) = blocking(|| {
                    // The step begins at the first record, after the selection has been prepared.
                    let mut step = None;
                    let mut more = || step.get_or_insert_with(one_step)();
                    fsck::files_using(&*self.kv.view(), &selection, from.as_deref(), &mut more)
                })?;
                Ok(FsckReply::Files { files, next })
            }
            FsckOp::Borders { from } => Box::pin(reads::check_borders(self, from.as_deref())).await,
            FsckOp::Reconciliation => {
                fsck::reconciliation(&*self.kv.view()).map(FsckReply::Reconciliation)
            }
            FsckOp::Recount(number) => {
                let result = self
                    .handlers
                    .recounts
                    .advance(number, || self.kv.view())
                    .await?;
                Ok(FsckReply::Counts(result))
            }
            FsckOp::CorrectCounts(number) => {
                self.require(Feature::Scrubbing, "correcting counts")?;
                let Findings { wrong, corrections } =
                    self.handlers.recounts.findings(number).await?;
                let action = Action::CorrectCounts(corrections);
                self.propose(Version::default(), action).await?;
                for count in wrong.found.iter().filter(|count| count.repairable) {
                    tracing::warn!(
                        subject = ?count.subject,
                        count = count.count.name(),
                        recorded = %count.recorded,
                        counted = %count.counted,
                        "corrected a wrong count"
                    );
                }
                Ok(FsckReply::Done)
            }
        }
    }

    fn fsck_page(
        &self,
        peer: &Peer,
        pool: PoolId,
        chunks: Vec<CodedChunk>,
        next: Option<ChunkId>,
    ) -> Result<FsckReply> {
        let capability = Capability::issue(
            &self.capability_key()?,
            &peer.certificate,
            Access::Read,
            pool,
            ChunkId(0)..=ChunkId(u64::MAX),
            self.capability_expiry(),
        );
        let committed = chunks.iter().map(CodedChunk::committed).collect();
        let crcs = chunks.into_iter().map(|chunk| chunk.fragment_crcs);
        Ok(FsckReply::Chunks(ChunkPage {
            chunks: committed,
            fragment_crcs: crcs.filter(|crcs| !crcs.is_empty()).collect(),
            next,
            capability,
            epoch: self.map().epoch,
        }))
    }
}

/// The chunks among `chunks` that are referenced.
fn referenced(state: &dyn KvRead, pool: PoolId, chunks: &[ChunkId]) -> Result<Vec<CodedChunk>> {
    if chunks.len() > LOOKUP_LEN_MAX {
        let text = format!("a lookup takes at most {LOOKUP_LEN_MAX} chunks");
        return Err(Error::new(Code::Invalid, text));
    }
    let mut found = Vec::new();
    for &chunk in chunks {
        let record: Option<ChunkRecord> = load(state, Family::Chunks, &keys::chunk(pool, chunk))?;
        found.extend(record.and_then(|record| listed(chunk, &record)));
    }
    Ok(found)
}
