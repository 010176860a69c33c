//! The flusher: the task that commits batches, one at a time, and returns delegations.

use super::Shared;
use super::jobs::{Commit, Job};
use super::journal::{Fact, SentBatch};
use super::losses::Damage;
use super::queue::Step;
use crate::client::namespace::escape::escaped;
use crate::context::commit::RETRIES_MAX;
use crate::data::DataLink;
use crate::data::assembler::{Assembler, Batch as Extents, Written};
use crate::meta::unexpected;
use bytes::Bytes;
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::ids::{InodeId, SessionId, ShardId};
use quarry_common::limits::SMALL_CHUNK_LEN_MAX;
use quarry_common::retry::Backoff;
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::delegation::{Batch, BatchStep, DelegationOp, DelegationReply};
use quarry_common::wire::meta::{Op, OpReply, SetAttr};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The changes were answered already, so no timeout of the client applies to their commit.
pub const NO_DEADLINE: Duration = Duration::from_secs(10 * 365 * 86_400);

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// Small chunks in flight: enough to fill the requests to each disk.
const UPLOADS_MAX: u32 = 256;

/// A chunk with a stream of its own counts as this many small ones.
const STREAM_WEIGHT: u32 = 16;

/// The longest wait for something that only improves the report of a loss.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Open files whose attributes one request fetches.
const STAT_BATCH: usize = 1_000;

/// Directories whose paths one request fetches.
const PATHS_BATCH: usize = 256;

const READ_WRITE: u8 = OpenFileToken::READ | OpenFileToken::WRITE;

/// A step on its way to the metaserver.
struct Outgoing {
    step: BatchStep,
    /// The offset and the data of a write.
    data: Option<(u64, Bytes)>,
    /// Keeps the chunks open until the commit is answered.
    written: Vec<Written>,
}

impl Outgoing {
    fn new(step: Step) -> Outgoing {
        let (step, data) = match step {
            Step::Op(step) => (step, None),
            Step::Write {
                time,
                inode,
                offset,
                data,
            } => {
                let op = Op::CommitExtents {
                    inode,
                    extents: Vec::new(),
                    receipts: Vec::new(),
                    size: None,
                    mtime: None,
                };
                let step = BatchStep {
                    time,
                    new_inode: None,
                    op,
                };
                (step, Some((offset, data)))
            }
        };
        let written = Vec::new();
        Outgoing {
            step,
            data,
            written,
        }
    }

    fn handle_written(&mut self, written: Vec<Written>) {
        if let Op::CommitExtents {
            extents, receipts, ..
        } = &mut self.step.op
        {
            let new = Extents::of(&written);
            (*extents, *receipts) = (new.extents, new.receipts);
        }
        self.written = written;
    }
}

/// Joins the writes to each file, in the place of the last one. That changes no result, because a batch is atomic.
pub fn coalesce(steps: Vec<Step>) -> Vec<Step> {
    let mut last_writes = HashMap::new();
    for (at, step) in steps.iter().enumerate() {
        if let Step::Write { inode, .. } = step {
            last_writes.insert(*inode, at);
        }
    }
    let mut earlier = HashMap::<InodeId, Vec<u8>>::new();
    let mut joined = Vec::with_capacity(steps.len());
    for (at, mut step) in steps.into_iter().enumerate() {
        if let Step::Write {
            inode,
            offset,
            data,
            ..
        } = &mut step
        {
            if last_writes[inode] != at {
                earlier.entry(*inode).or_default().extend_from_slice(data);
                continue;
            }
            if let Some(mut all) = earlier.remove(inode) {
                *offset -= all.len() as u64;
                all.extend_from_slice(data);
                *data = all.into();
            }
        }
        joined.push(step);
    }
    joined
}

/// Runs the flusher. It never ends.
pub async fn run(shared: Arc<Shared>) {
    loop {
        match shared.update(|state, now| state.next_job(now.instant)) {
            Job::Sleep(until) => {
                let until = until.unwrap_or_else(|| Instant::now() + NO_DEADLINE);
                let _elapsed = tokio::time::timeout_at(until.into(), shared.work.notified()).await;
                continue;
            }
            Job::Commit(commit) => {
                let result = shared.commit(commit).await;
                let damage =
                    shared.update(|state, now| state.handle_committed(result, now.instant));
                if let Some(damage) = damage {
                    shared.report(&damage).await;
                    // The latest first, so that a crash leaves a prefix.
                    shared.remove_from_journal(damage.keys.into_iter().rev());
                    shared.update(|state, _| state.queue.remove_taken());
                }
            }
            Job::Reserve(session, root, inodes) => {
                let reply = shared.send(session, DelegationOp::Reserve { root, inodes });
                let range = match reply.await {
                    Ok(OpReply::Delegation(DelegationReply::Reserved(range))) => Some(range),
                    _ => None,
                };
                shared.update(|state, _| state.handle_reserved(root, range));
            }
            Job::Return(session, roots) => shared.give_back(session, roots).await,
        }
        shared.changed.notify_waiters();
    }
}

/// Whether an attempt changed nothing, and a later one may succeed.
fn is_transient(error: &Error) -> bool {
    matches!(error.kind(), Kind::Retry | Kind::Unavailable)
}

/// The token that a step needs: for a new file that is among those `open`, or for a file that was opened for reading.
fn token_for(step: &BatchStep, open: &[InodeId]) -> Option<(InodeId, u8)> {
    match (&step.op, step.new_inode) {
        (Op::SetAttr { inode, set }, _) if *set == SetAttr::default() => {
            Some((*inode, OpenFileToken::READ))
        }
        (_, Some(inode)) if open.contains(&inode) => Some((inode, READ_WRITE)),
        _ => None,
    }
}

async fn upload(
    link: Arc<DataLink>,
    shard: ShardId,
    offset: u64,
    data: Bytes,
) -> Result<Vec<Written>> {
    let mut assembler = Assembler::new(link, shard);
    assembler.write(offset, data).await?;
    assembler.take().await
}

impl Shared {
    fn check_session(&self, session: SessionId) -> Result<()> {
        if self.sessions(session.shard()).current() == Some(session) {
            return Ok(());
        }
        let text = "the session has ended";
        Err(Error::new(Code::SessionLost, text))
    }

    /// Applies an operation exactly once, and never in another session: other clients may own the names by then.
    async fn send(&self, session: SessionId, op: DelegationOp) -> Result<OpReply> {
        self.check_session(session)?;
        let op = Op::Delegation(op);
        let deadline = Instant::now() + NO_DEADLINE;
        let sessions = self.sessions(session.shard());
        let done = sessions.send_once_in(Some(session), None, op, deadline);
        Ok(done.await?.1)
    }

    /// Like [`Shared::send`] for the batch of a commit. The journal has the request until it has the outcome.
    async fn send_batch(&self, commit: &Commit, batch: Batch) -> Result<()> {
        let session = commit.origin.session;
        self.check_session(session)?;
        let deadline = Instant::now() + NO_DEADLINE;
        let sessions = self.sessions(session.shard());
        let request = sessions.begin_in(Some(session), deadline).await?;
        let op = Op::Delegation(DelegationOp::Batch(batch));
        let sent = || {
            Fact::Sent(SentBatch {
                origin: commit.origin.clone(),
                number: request.number(),
                op: op.clone(),
                keys: commit.keys.clone(),
            })
        };
        let key = self.update(|state, _| state.journal.add(sent));
        let act_as = commit.origin.act_as.as_deref();
        let reply = request.send(act_as.into(), &op, deadline).await;
        let result = reply.and_then(|reply| self.handle_applied(reply));
        let committed = if result.is_ok() { &commit.keys[..] } else { &[] };
        self.remove_from_journal(committed.iter().copied().chain([key]));
        // Only now may the metaserver forget its reply.
        drop(request);
        result
    }

    /// Passes the tokens in the reply to a batch to their files.
    pub(super) fn handle_applied(&self, reply: OpReply) -> Result<()> {
        let OpReply::Delegation(DelegationReply::Applied { openings }) = reply else {
            return Err(unexpected("the result of a batch"));
        };
        for token in openings {
            if let Some(file) = self.client.shared_if_open(token.inode) {
                file.handle_granted(token.may, Some(token));
            }
        }
        Ok(())
    }

    /// Removes entries without the state's lock, so that callers need not wait.
    fn remove_from_journal(&self, keys: impl Iterator<Item = u64>) {
        if let Some(journal) = self.update(|state, _| state.journal.journal.clone()) {
            keys.for_each(|key| journal.remove(key));
        }
    }

    async fn give_back(&self, session: SessionId, roots: Vec<InodeId>) {
        // The leader sends invalidations only for inodes that it has shown, and the pages of open files need them.
        for open in self
            .update(|state, _| state.open_files(&roots))
            .chunks(STAT_BATCH)
        {
            if let Err(error) = self.client.stat_inodes(open).await {
                tracing::debug!(%error, "cannot register open files for invalidations");
            }
        }
        let op = DelegationOp::Return {
            roots: roots.clone(),
        };
        let returned = self.send(session, op).await;
        self.update(|state, now| {
            state.handle_returned(&roots, now.instant);
            if let Err(error) = returned
                && self.check_session(session).is_ok()
            {
                tracing::debug!(%error, "cannot return a delegation");
                // If the session still holds it, a recall starts the next attempt.
                state.in_doubt = Some(session);
            }
        });
        self.polling.notify_one();
    }

    /// Makes the data of `steps` durable, in new chunks.
    async fn upload_all(&self, shard: ShardId, steps: &mut [Outgoing]) -> Result<()> {
        let slots = Arc::new(Semaphore::new(UPLOADS_MAX as usize));
        let mut uploads = JoinSet::new();
        for (at, step) in steps.iter().enumerate() {
            let Some((offset, data)) = step.data.clone() else {
                continue;
            };
            let weight = if data.len() <= SMALL_CHUNK_LEN_MAX { 1 } else { STREAM_WEIGHT };
            let slot = slots.clone().acquire_many_owned(weight).await;
            let link = self.client.context.data();
            uploads.spawn(async move {
                let _slot = slot;
                (at, upload(link, shard, offset, data).await)
            });
        }
        while let Some(done) = uploads.join_next().await {
            let (at, written) =
                done.map_err(|error| Error::bug("an upload task failed").with_source(error))?;
            steps[at].handle_written(written?);
        }
        Ok(())
    }

    /// Uploads until that succeeds, fails for good, or the session has ended.
    async fn upload_with_retries(&self, session: SessionId, steps: &mut [Outgoing]) -> Result<()> {
        let mut backoff = BACKOFF;
        loop {
            self.check_session(session)?;
            match self.upload_all(session.shard(), steps).await {
                Err(error) if is_transient(&error) => {
                    tracing::warn!(%error, "cannot write the data of queued files yet");
                    tokio::time::sleep(backoff.next_delay()).await;
                }
                uploaded => return uploaded,
            }
        }
    }

    async fn commit(&self, mut commit: Commit) -> Result<()> {
        let session = commit.origin.session;
        let steps = coalesce(std::mem::take(&mut commit.steps)).into_iter();
        let mut outgoing: Vec<Outgoing> = steps.map(Outgoing::new).collect();
        self.upload_with_retries(session, &mut outgoing).await?;
        let mut rewrites = 0;
        let mut backoff = BACKOFF;
        loop {
            let steps: Vec<_> = outgoing.iter().map(|one| one.step.clone()).collect();
            let open = steps
                .iter()
                .filter_map(|step| token_for(step, &commit.open));
            let batch = Batch {
                root: commit.origin.root,
                open: open.collect(),
                steps,
                is_last: false,
            };
            match self.send_batch(&commit, batch).await {
                Err(error) if is_transient(&error) => {
                    tracing::debug!(%error, "commit delayed, retrying");
                    tokio::time::sleep(backoff.next_delay()).await;
                }
                // The members of a placement group have changed.
                Err(error)
                    if matches!(error.code, Code::OldReceipt | Code::BadReceipt)
                        && rewrites < RETRIES_MAX =>
                {
                    rewrites += 1;
                    self.upload_with_retries(session, &mut outgoing).await?;
                }
                result => return result,
            }
        }
    }

    /// Fails the open files that have lost data, and logs the paths of all lost changes.
    pub(super) async fn report(&self, damage: &Damage) {
        let Some(first) = damage.losses.first() else {
            return;
        };
        let files = damage.files.iter();
        for file in files.filter_map(|inode| self.client.shared_if_open(*inode)) {
            // The file is unusable at once. Only a commit of its own can make this wait.
            let _elapsed = timeout(REPORT_TIMEOUT, file.give_up(first.error())).await;
        }
        for loss in &damage.losses {
            tracing::error!("{}", loss.error());
        }
        for some in damage.paths.chunks(PATHS_BATCH) {
            let tops: Vec<InodeId> = some.iter().map(|lost| lost.top).collect();
            let found = timeout(REPORT_TIMEOUT, self.client.paths(InodeId::ROOT, &tops)).await;
            let mut found = found.into_iter().flatten().flatten();
            for lost in some {
                let top = match found.next() {
                    Some(Ok(path)) => format!("/{}", escaped(&path)),
                    _ => lost.label.clone(),
                };
                for path in &lost.below {
                    tracing::error!("not committed: {top}{}", escaped(path));
                }
            }
        }
    }
}
