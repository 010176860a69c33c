//! Writes a file sequentially under a write lease, with several commits in flight.

use crate::client::Client;
use crate::context::commit::RETRIES_MAX;
use crate::data::assembler::{Assembler, Batch, any_lost};
use crate::data::incremental::{IncrementalWriter, Step};
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::task;
use quarry_common::wire::meta::{LeaseOp, Op};
use tokio::sync::watch;

/// Streams data to the dataservers as it arrives, and commits it in order.
///
/// The writer keeps data until it is committed, so the caller bounds memory by how much it leaves uncommitted. A chunk
/// spans up to 16 commits: commit megabytes at a time where latency allows.
pub struct LeasedWriter {
    writer: IncrementalWriter,
    part: Part,
    end: u64,
    previous: Option<Commit>,
}

/// The data of one commit.
struct Part {
    client: Client,
    inode: InodeId,
    generation: Version,
    /// Kept in case the chunks must be written again.
    pieces: Vec<(u64, Bytes)>,
}

/// A commit in progress. It continues if this is dropped.
#[derive(Clone, Debug)]
pub struct Commit(watch::Receiver<Option<Result<u64>>>);

impl Commit {
    /// Waits until everything that was written before the commit is durable and visible, and returns the offset at
    /// which that data ends. Cancel-safe.
    ///
    /// # Errors
    /// `Stale` if the lease has ended or the file was removed; the failure of an earlier commit.
    pub async fn wait(&mut self) -> Result<u64> {
        let outcome = self
            .0
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|done| done.clone());
        outcome.unwrap_or_else(|| Err(Error::bug("a commit task ended without a result")))
    }
}

impl Client {
    /// Returns a writer that continues a leased file at `offset`. That may be before the end of the file, if the same
    /// bytes are written again.
    pub fn leased_writer(&self, inode: InodeId, generation: Version, offset: u64) -> LeasedWriter {
        LeasedWriter {
            writer: IncrementalWriter::new(self.context.data(), inode.shard()),
            part: Part::new(self.clone(), inode, generation),
            end: offset,
            previous: None,
        }
    }
}

impl LeasedWriter {
    /// Returns the offset of the next write.
    pub fn offset(&self) -> u64 {
        self.end
    }

    /// Appends data. Not cancel-safe.
    ///
    /// # Errors
    /// The dataservers cannot store it. The writer must not be used afterwards.
    pub async fn write(&mut self, bytes: Bytes) -> Result<()> {
        self.writer.write(self.end, bytes.clone(), false).await?;
        let len = bytes.len() as u64;
        self.part.pieces.push((self.end, bytes));
        self.end += len;
        Ok(())
    }

    /// Starts to commit everything written so far. Without new data, this only waits for the earlier commits, and does
    /// not check the lease.
    pub fn commit(&mut self) -> Commit {
        self.commit_step(false)
    }

    /// Like [`LeasedWriter::commit`]. With `expects_more`, even the first commit keeps its chunk open.
    #[doc(hidden)]
    pub fn commit_step(&mut self, expects_more: bool) -> Commit {
        let step = self.writer.end_step(expects_more);
        let next = Part::new(
            self.part.client.clone(),
            self.part.inode,
            self.part.generation,
        );
        let part = std::mem::replace(&mut self.part, next);
        let end = self.end;
        let (sender, receiver) = watch::channel(None);
        let previous = self.previous.replace(Commit(receiver.clone()));
        task::spawn(async move {
            let outcome = part.commit(step, previous).await;
            sender.send_replace(Some(outcome.map(|()| end)));
        });
        Commit(receiver)
    }
}

impl Part {
    fn new(client: Client, inode: InodeId, generation: Version) -> Part {
        Part {
            client,
            inode,
            generation,
            pieces: Vec::new(),
        }
    }

    async fn commit(self, step: Step, previous: Option<Commit>) -> Result<()> {
        let link = self.client.context.data();
        let mut written = step.finish().await?;
        if let Some(mut previous) = previous {
            previous.wait().await?;
        }
        let mut retries = 0;
        while !written.is_empty() {
            let Batch { extents, receipts } = Batch::of(&written);
            let inode = self.inode;
            let generation = self.generation;
            let op = Op::Lease(LeaseOp::Write {
                inode,
                generation,
                extents,
                receipts,
            });
            match self.client.context.commit(op).await {
                Ok(_) => break,
                Err(error) if link.staging.handle_refusal(&written, &error) => {}
                // Writing the same bytes at the same offsets again is harmless.
                Err(error)
                    if retries < RETRIES_MAX && (is_outdated(error.code) || any_lost(&written)) =>
                {
                    tracing::info!(%inode, %error, "rewriting uncommitted data");
                    retries += 1;
                }
                Err(error) => return Err(error),
            }
            let mut assembler = Assembler::new(link.clone(), inode.shard());
            for (offset, bytes) in &self.pieces {
                assembler.write(*offset, bytes.clone()).await?;
            }
            written = assembler.take().await?;
        }
        Ok(())
    }
}

/// Whether a commit failed for its session or its receipts, or may not have been applied.
fn is_outdated(code: Code) -> bool {
    matches!(
        code,
        Code::OldReceipt | Code::BadReceipt | Code::SessionLost | Code::UnknownOutcome
    )
}
