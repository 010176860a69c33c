//! Checks the metadata against the disks, and finds the files that use given chunks.
//!
//! `counts` has each shard recount its records and compare them with the other shards. `sources` lists the chunks to
//! check. `examine` asks their disks and confirms the findings of `judge`, and `repair` has bad replicas replaced. This
//! module adds up the results, and names the affected files.

mod counts;
mod disks;
mod examine;
mod files;
mod judge;
mod known_loss;
mod repair;
mod report;
mod sources;
mod unreadable;

pub(crate) use known_loss::KnownLoss;
pub use report::{
    AffectedFile, BadReplica, CountProblem, FileState, FsckEvent, FsckReport, ProblemKind,
    UncheckedDisk,
};
pub(crate) use unreadable::Unreadable;

use crate::client::Client;
use crate::meta::expect_reply;
use examine::{Checker, Examined};
use judge::Finding;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ChunkId, DiskId, PoolId, ShardId};
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::fsck::{
    FileUse, FsckOp, FsckReply, Reconciliation, SELECTION_LEN_MAX, Selection, Subject,
};
use sources::Scope;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::mpsc;

/// The options of [`Client::fsck`]. The default checks the whole cluster without reading file data.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct FsckOptions {
    /// Checks only the file or tree at this path.
    pub path: Option<Vec<u8>>,
    /// Reads every byte of every replica.
    pub deep: bool,
    /// Replaces bad replicas, and corrects counts where that cannot lose data.
    pub repair: bool,
    /// Leaves out the recount, which reads all metadata whatever the path is.
    pub skip_counts: bool,
}

impl Client {
    /// Checks replicas and counts, and passes each problem and each affected file to `handle`. It changes nothing
    /// unless [`FsckOptions::repair`] is set.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `NotFound` for the path; those of [`Client::admin`]. A disk that does
    /// not answer is listed in the report instead.
    pub async fn fsck(
        &self,
        options: &FsckOptions,
        handle: impl FnMut(FsckEvent<'_>),
    ) -> Result<FsckReport> {
        let scope = Scope::of(self, options.path.as_deref()).await?;
        let checker = Arc::new(Checker::new(self.live(), options));
        let mut run = Run {
            checker: &checker,
            handle,
            report: FsckReport::default(),
            unnamed: BTreeMap::new(),
        };
        // The counts come first, because a chunk whose count is wrongly zero would not be listed.
        let wrong = if options.skip_counts {
            Vec::new()
        } else {
            counts::check(self, options.repair, &mut run.report).await?
        };
        let (send, mut receive) = mpsc::channel(1);
        let subjects = wrong.iter().map(|problem| problem.wrong.subject).collect();
        let producing = scope.check(Arc::clone(&checker), subjects, send);
        let consuming = async {
            while let Some(examined) = receive.recv().await {
                run.add(examined).await?;
            }
            Ok::<(), Error>(())
        };
        let (outside, ()) = tokio::try_join!(producing, Box::pin(consuming))?;
        for problem in &wrong {
            if problem.repaired || !outside.contains(&problem.wrong.subject) {
                run.add_count(problem).await?;
            }
        }
        run.name_files().await?;
        Ok(run.report)
    }

    /// Passes each file to `visit` that has a chunk without an intact replica on any disk. It reads no file data.
    /// Returns the disks that did not answer: chunks that may be on them do not count as lost.
    ///
    /// # Errors
    /// Same as [`Client::fsck`].
    pub async fn lost_files(&self, mut visit: impl FnMut(FileUse)) -> Result<Vec<DiskId>> {
        let options = FsckOptions {
            skip_counts: true,
            ..FsckOptions::default()
        };
        let handle = |event: FsckEvent<'_>| match event {
            FsckEvent::File(found) if found.state == FileState::Lost => visit(found.file.clone()),
            _ => {}
        };
        let report = self.fsck(&options, handle).await?;
        Ok(report.unchecked.into_keys().collect())
    }

    /// How the last restore reconciled the shards. `None` if it did not, or if the leader is of an older release.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; those of [`Client::admin`].
    #[doc(hidden)]
    pub async fn reconciliation(&self) -> Result<Option<Reconciliation>> {
        let reply = match self
            .fsck_request(ShardId::FIRST, FsckOp::Reconciliation)
            .await
        {
            Err(error) if error.code == Code::NotSupported => return Ok(None),
            reply => reply?,
        };
        expect_reply!(reply, FsckReply::Reconciliation(report) => report, "the report of a restore")
    }

    async fn all_shards(&self) -> Result<Vec<ShardId>> {
        let count = self.shard_count().await?;
        Ok((0..count).map(ShardId).collect())
    }

    async fn fsck_request(&self, shard: ShardId, op: FsckOp) -> Result<FsckReply> {
        let reply = self.admin_in(shard, AdminOp::Fsck(op)).await?;
        expect_reply!(reply, AdminReply::Fsck(reply) => reply, "the reply to a check")
    }
}

/// The results of one check so far.
struct Run<'a, H> {
    checker: &'a Checker,
    handle: H,
    report: FsckReport,
    /// The chunks with problems whose files have not been named yet.
    unnamed: BTreeMap<(PoolId, ChunkId), (FileState, ProblemKind)>,
}

impl<H: FnMut(FsckEvent<'_>)> Run<'_, H> {
    async fn add(&mut self, examined: Examined) -> Result<()> {
        self.report.chunks += examined.chunks;
        self.report.bytes += examined.bytes;
        for finding in &examined.findings {
            self.add_finding(finding);
            if let Some(effect) = finding.effect() {
                self.affects((examined.pool, finding.chunk.chunk), effect)
                    .await?;
            }
        }
        (self.handle)(FsckEvent::Progress(&self.report));
        Ok(())
    }

    fn add_finding(&mut self, finding: &Finding) {
        self.report.unsettled_chunks += u64::from(finding.is_unsettled);
        for &disk in &finding.unasked {
            let new = || UncheckedDisk {
                replicas: 0,
                error: self.checker.disks.failure(disk),
            };
            let unchecked = self.report.unchecked.entry(disk).or_insert_with(new);
            unchecked.replicas += 1;
        }
        for replica in &finding.bad {
            self.report.problems += 1;
            self.report.repaired += u64::from(replica.repaired);
            (self.handle)(FsckEvent::Replica(replica));
        }
    }

    async fn add_count(&mut self, problem: &CountProblem) -> Result<()> {
        self.report.problems += 1;
        self.report.repaired += u64::from(problem.repaired);
        (self.handle)(FsckEvent::Count(problem));
        let Subject::Chunk(pool, chunk) = problem.wrong.subject else {
            return Ok(());
        };
        let state = if problem.repaired { FileState::Repaired } else { FileState::Miscounted };
        self.affects((pool, chunk), (state, ProblemKind::WrongCount))
            .await
    }

    async fn affects(
        &mut self,
        chunk: (PoolId, ChunkId),
        effect: (FileState, ProblemKind),
    ) -> Result<()> {
        let worst = self.unnamed.entry(chunk).or_insert(effect);
        *worst = effect.max(*worst);
        if self.unnamed.len() == SELECTION_LEN_MAX {
            self.name_files().await?;
        }
        Ok(())
    }

    async fn name_files(&mut self) -> Result<()> {
        let chunks = std::mem::take(&mut self.unnamed);
        if chunks.is_empty() {
            return Ok(());
        }
        let ranked = chunks.iter();
        let ranked = ranked.map(|(&(pool, chunk), &(state, _))| (pool, chunk, state as u8));
        let selection = Selection::Chunks(ranked.collect());
        let visit = |file: FileUse| {
            if let Some(&(state, cause)) = chunks.get(&file.chunk) {
                *self.report.files.entry(state).or_default() += 1;
                (self.handle)(FsckEvent::File(&AffectedFile { file, state, cause }));
            }
        };
        self.checker.client.files_using(selection, visit).await
    }
}
