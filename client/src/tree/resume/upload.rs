//! Fills an unnamed file in steps, and saves each step in a part while the next ones are sent.

use super::cluster_part::{Part, Parts, empty};
use super::prefix::{Prefix, Scanner};
use super::{REPEATED_LEN_MAX, SourceId};
use crate::client::Client;
use crate::client::files::publish::EXTENTS_AT_ONCE;
use crate::data::assembler::Assembler;
use crate::file::source::{BoxedSource, Piece};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Attr;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};

/// The most data in one step, which is one chunk.
const STEP_LEN: u64 = REPEATED_LEN_MAX / 2;

/// A step also ends with a spread chunk at a multiple of this, so that most of the unsaved data can be in flight.
const SPREAD_STEP_LEN: u64 = 8 << 20;

/// A part's expiry is fixed, so a long upload replaces its part this often.
const RENEW_EVERY: Duration = Duration::from_secs(60 * 60);

/// How long an upload goes on without a part after it failed to create one.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// An upload that continues an interrupted one of the same source to the same name.
pub(in crate::tree) struct ResumableUpload<'a> {
    client: &'a Client,
    unnamed: InodeId,
    parts: Parts<'a>,
    /// The prefix that the unnamed file has taken over.
    resumed: Prefix,
    scanner: Scanner,
    /// The parts that this upload's next part supersedes.
    earlier: Vec<Part>,
    /// This upload's part and its length.
    own: Option<(Part, u64)>,
    /// When to create a part. `None` in a directory that the user cannot list, where no part could be found again.
    create_at: Option<Instant>,
}

impl<'a> ResumableUpload<'a> {
    /// Gives the empty file `unnamed` the data of earlier uploads of `source` to `place`.
    pub async fn start(
        client: &'a Client,
        place: (InodeId, &[u8]),
        unnamed: &Attr,
        source: SourceId,
    ) -> Result<ResumableUpload<'a>> {
        let parts = Parts::new(client, place, unnamed.uid, source);
        let found = optional(client, parts.list()).await?;
        let create_at = found.is_some().then(Instant::now);
        let mut usable = Vec::new();
        for part in found.unwrap_or_default() {
            match optional(client, parts.contents(part)).await?.flatten() {
                Some(prefix) => usable.push((part, prefix)),
                None => _ = optional(client, parts.purge(part)).await?,
            }
        }
        let mut resumed = Prefix::default();
        if let Some(&(part, prefix)) = usable.iter().max_by_key(|(_, prefix)| prefix.len) {
            match optional(client, parts.restore(part, prefix.len, unnamed.inode)).await? {
                Some(()) => {
                    tracing::info!(offset = prefix.len, "resuming an upload");
                    resumed = prefix;
                }
                None => empty(client, unnamed.inode).await?,
            }
        }
        Ok(ResumableUpload {
            client,
            unnamed: unnamed.inode,
            parts,
            resumed,
            scanner: Scanner::after(resumed),
            earlier: usable.into_iter().map(|(part, _)| part).collect(),
            own: None,
            create_at,
        })
    }

    /// The offset from which [`ResumableUpload::write`] needs the source.
    pub fn offset(&self) -> u64 {
        self.resumed.len
    }

    /// Reads a source from its start up to the offset, and compares it with the uploaded data. Timestamps can be
    /// coarse, and a write through a mapping need not change them.
    ///
    /// # Errors
    /// `Stale` if they differ. The parts are then gone, so the next attempt starts from the beginning.
    pub async fn skip(&mut self, mut source: BoxedSource<'_>) -> Result<()> {
        self.scanner = Scanner::default();
        if self.scanner.verify(&mut source, self.resumed).await? {
            return Ok(());
        }
        self.purge_earlier().await?;
        Err(Error::new(
            Code::Stale,
            "the file has changed since its upload was interrupted",
        ))
    }

    /// Writes the rest of the source durably, and returns the length of the file.
    pub async fn write(&mut self, mut source: BoxedSource<'_>) -> Result<u64> {
        let mut assembler = self.client.assembler(self.unnamed.shard());
        let mut scanner = std::mem::take(&mut self.scanner);
        let unsaved = &watch::Sender::new(0);
        let (sent, mut steps) = mpsc::channel((REPEATED_LEN_MAX / SPREAD_STEP_LEN) as usize);
        let send = async {
            while let Some(len) =
                send_step(&mut scanner, &mut source, &mut assembler, unsaved).await?
            {
                // If the receiver has failed, this future is dropped.
                sent.send((assembler.split_ended(), scanner.read, len))
                    .await
                    .ok();
            }
            drop(sent);
            assembler.end_range().await
        };
        let save = async {
            while let Some((mut step, prefix, len)) = steps.recv().await {
                self.commit(&mut step, prefix).await?;
                self.save(prefix).await?;
                unsaved.send_modify(|unsaved| *unsaved -= len);
            }
            Ok(())
        };
        tokio::try_join!(Box::pin(save), send)?;
        self.commit(&mut assembler, scanner.read).await?;
        Ok(scanner.read.len)
    }

    async fn commit(&self, step: &mut Assembler, prefix: Prefix) -> Result<()> {
        let written = step.take().await?;
        self.client
            .commit_invisible(self.unnamed, &written, Some(prefix.len))
            .await
    }

    async fn save(&mut self, prefix: Prefix) -> Result<()> {
        let client = self.client;
        let now = Instant::now();
        if self.create_at.is_some_and(|at| at <= now) {
            self.create_at = Some(now + RETRY_AFTER);
            if let Some(part) = optional(client, self.parts.create()).await? {
                self.create_at = Some(now + RENEW_EVERY);
                self.earlier
                    .extend(self.own.replace((part, 0)).map(|(old, _)| old));
            }
        }
        let Some((part, len)) = self.own else {
            return Ok(());
        };
        let extended = self.parts.extend(part, len, self.unnamed, prefix);
        if optional(client, extended).await?.is_some() {
            self.own = Some((part, prefix.len));
            return self.purge_earlier().await;
        }
        // If the session was lost, the next attempt still needs this part.
        self.earlier.push(part);
        (self.own, self.create_at) = (None, Some(now + RETRY_AFTER));
        Ok(())
    }

    async fn purge_earlier(&mut self) -> Result<()> {
        while let Some(part) = self.earlier.pop() {
            optional(self.client, self.parts.purge(part)).await?;
        }
        Ok(())
    }

    /// Removes the parts if the file was published or refused. After any other `failure` they stay for the next run.
    pub async fn finish(mut self, failure: Option<&Error>) {
        use Code::{AccessDenied, ClusterFull, Exists, IsDirectory, NotFound, NotPermitted};
        let is_refusal = |code: Code| {
            code.is_quota()
                || matches!(
                    code,
                    AccessDenied | ClusterFull | Exists | IsDirectory | NotFound | NotPermitted
                )
        };
        if failure.is_none_or(|error| is_refusal(error.code))
            && self.purge_earlier().await.is_ok()
            && let Some((part, _)) = self.own
        {
            // A part that cannot be removed expires.
            self.parts.discard(part).await.ok();
        }
    }
}

/// Sends one step, and returns its bytes unless the source has ended. A step ends where a chunk does, unless it would be
/// short.
async fn send_step(
    scanner: &mut Scanner,
    source: &mut BoxedSource<'_>,
    step: &mut Assembler,
    unsaved: &watch::Sender<u64>,
) -> Result<Option<u64>> {
    let mut sent = 0;
    loop {
        let at = scanner.read.len;
        let is_complete = (at.is_multiple_of(SPREAD_STEP_LEN) && step.end_spread_chunk().await?)
            || sent == STEP_LEN
            || (sent >= STEP_LEN / 2 && at.is_multiple_of(STEP_LEN))
            || step.done_count() >= EXTENTS_AT_ONCE;
        if is_complete {
            step.end_range().await?;
            return Ok(Some(sent));
        }
        drop(
            unsaved
                .subscribe()
                .wait_for(|len| *len < REPEATED_LEN_MAX)
                .await,
        );
        let data_max = (STEP_LEN - sent)
            .min(SPREAD_STEP_LEN - at % SPREAD_STEP_LEN)
            .min(REPEATED_LEN_MAX - *unsaved.borrow());
        match scanner.next(source, data_max, u64::MAX).await? {
            Some(Piece::Data(bytes)) => {
                sent += bytes.len() as u64;
                unsaved.send_modify(|len| *len += bytes.len() as u64);
                step.write(at, bytes).await?;
            }
            Some(Piece::Zeros(_)) => step.end_range().await?,
            None => return Ok(None),
        }
    }
}

/// Runs work on parts. Only an outage fails the upload, which would otherwise wait for it a second time.
async fn optional<T>(client: &Client, work: impl Future<Output = Result<T>>) -> Result<Option<T>> {
    let begun = Instant::now();
    match work.await.map_err(|error| client.unseen(error, begun)) {
        Ok(done) => Ok(Some(done)),
        Err(error) if error.code == Code::Unreachable => Err(error),
        Err(error) => {
            tracing::info!(%error, "cannot use the part of an upload");
            Ok(None)
        }
    }
}
