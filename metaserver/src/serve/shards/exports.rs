//! Produces the frames of a checkpoint from views of all shards. The leader of shard 0 opens the views, and fetches the
//! other shards' frames from their leaders.

use super::{Call, LONG_CALL, SHORT_CALL};
use crate::recovery::archive::Position;
use crate::recovery::{export, rounds};
use crate::serve::ShardService;
use crate::serve::cluster::ClusterService;
use bytes::Bytes;
use quarry_common::ids::ShardId;
use quarry_common::sync::lock;
use quarry_common::version::Feature;
use quarry_common::wire::meta::recovery::ExportCursor;
use quarry_common::worker::Pace;
use quarry_common::{Code, Error, Result, codec, task};
use quarry_metaserver_raft::next_index;
use quarry_metaserver_store::{KvRead, blocking};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio_util::task::AbortOnDropHandle;

/// The limit on concurrent checkpoints. Each keeps RocksDB from dropping overwritten records.
pub(in crate::serve) const EXPORTS_MAX: usize = 8;

/// A view that has not been used for this long is closed.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The interval at which shard 0 tells the others that it still needs their views.
const KEEP_EVERY: Duration = Duration::from_secs(15);

/// The time that a shard has for one block. One slow read must not discard a checkpoint that has run for minutes.
const PART_CALL: Duration = Duration::from_secs(15);

/// The interval between checks for idle views.
const EXPIRE_EVERY: Duration = Duration::from_secs(1);

/// A frame's payload, and the position of the next frame unless it is the last.
type NextFrame = (Bytes, Option<ExportCursor>);

/// A request of shard 0 about the checkpoint with this number. The reply is empty unless one is named.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::serve) enum ExportCall {
    /// Holds back the messages to other shards, and opens a view.
    Open(u64),
    /// Ends the hold. Fails if it has not lasted until now.
    Release(u64),
    /// Keeps the view open.
    Keep(u64),
    /// Reads a frame. Reply: `NextFrame`.
    Frame(ExportCursor),
    /// Closes the view.
    Close(u64),
    /// From feature level 3 on. Reply: the index of the first log entry that the view lacks, as `u64`.
    NextIndex(u64),
    /// From feature level 4 on: reads a compressed block. Reply: `rounds::Part`.
    Part(ExportCursor),
}

/// The views that are being read, by their random numbers.
#[derive(Default)]
pub(super) struct Exports {
    views: Mutex<HashMap<u64, View>>,
    /// Held while a checkpoint begins or a cut is taken, because a leader has only one hold.
    pub(super) beginning: tokio::sync::Mutex<()>,
}

struct View {
    state: Arc<dyn KvRead>,
    used_at: Instant,
    /// In shard 0: when the other shards were last asked to keep their views.
    kept_at: Instant,
}

fn interrupted() -> Error {
    let text = "the leader changed during the checkpoint, or the checkpoint stalled";
    Error::new(Code::Changed, text)
}

impl Exports {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, View>> {
        lock(&self.views)
    }

    fn get(&self, number: u64) -> Result<Arc<dyn KvRead>> {
        let mut views = self.lock();
        let view = views.get_mut(&number).ok_or_else(interrupted)?;
        view.used_at = Instant::now();
        Ok(Arc::clone(&view.state))
    }

    /// Returns true once per [`KEEP_EVERY`].
    fn is_keep_due(&self, number: u64) -> bool {
        let mut views = self.lock();
        let due = views
            .get_mut(&number)
            .filter(|view| view.kept_at.elapsed() >= KEEP_EVERY);
        due.map(|view| view.kept_at = Instant::now()).is_some()
    }
}

/// Closes all views when the leadership ends.
struct CloseOnDrop<'a>(&'a Exports);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.lock().clear();
    }
}

/// Closes abandoned views, and in shard 0 writes the scheduled checkpoints, forever.
pub(in crate::serve) async fn take_checkpoints(service: Arc<ShardService>) {
    let _close = CloseOnDrop(&service.shards.exports);
    let worker = service
        .workers
        .register("checkpoints", Pace::Every(EXPIRE_EVERY));
    let mut last_run = None;
    loop {
        worker.tick().await;
        service
            .shards
            .exports
            .lock()
            .retain(|_, view| view.used_at.elapsed() < IDLE_MAX);
        match service.cluster() {
            Some(cluster) => {
                let run = worker.step(cluster.run_checkpoint_schedule(&mut last_run));
                cluster.unless_rescheduled(run).await;
                // A request from before the end of this checkpoint must not cause another.
                cluster.take_checkpoint_request();
            }
            None => worker.record(Ok(())),
        }
    }
}

impl ShardService {
    /// Answers the leader of shard 0. The caller has passed a read barrier.
    pub(super) fn answer_export(&self, call: ExportCall) -> Result<Bytes> {
        match call {
            // Shard 0 has applied its own limit. This one only bounds the views that failed leaders left behind.
            ExportCall::Open(number) => self.open_view(number, 4 * EXPORTS_MAX)?,
            ExportCall::Release(number) => {
                if !self.shards.hold.end(number, self.leading_term()) {
                    return Err(interrupted());
                }
            }
            ExportCall::Keep(number) => drop(self.shards.exports.get(number)?),
            ExportCall::Frame(at) => return Ok(codec::encode(&self.own_frame(&at)?).into()),
            ExportCall::Part(at) => return Ok(codec::encode(&self.own_part(at)?).into()),
            ExportCall::NextIndex(number) => {
                let next = next_index(&*self.shards.exports.get(number)?)?;
                return Ok(codec::encode(&next).into());
            }
            ExportCall::Close(number) => {
                self.shards.hold.end(number, None);
                self.shards.exports.lock().remove(&number);
            }
        }
        Ok(Bytes::new())
    }

    /// Begins the hold and then opens the view. A repeated request must not replace the view by a later one.
    fn open_view(&self, number: u64, limit: usize) -> Result<()> {
        let term = self.leading_term().ok_or_else(interrupted)?;
        let mut views = self.shards.exports.lock();
        if views.contains_key(&number) {
            return Ok(());
        }
        if views.len() >= limit {
            let text = format!("{limit} checkpoints are in progress: try again in a minute");
            return Err(Error::new(Code::Overloaded, text));
        }
        self.shards.hold.begin(number, term);
        let view = View {
            state: self.kv.view().into(),
            used_at: Instant::now(),
            kept_at: Instant::now(),
        };
        views.insert(number, view);
        Ok(())
    }

    fn own_frame(&self, at: &ExportCursor) -> Result<NextFrame> {
        let view = self.shards.exports.get(at.export)?;
        blocking(|| export::frame(&*view, at))
    }

    fn own_part(&self, at: ExportCursor) -> Result<rounds::Part> {
        let view = self.shards.exports.get(at.export)?;
        blocking(|| rounds::part(&*view, at))
    }

    pub(super) fn leading_term(&self) -> Option<u64> {
        *self.consensus.leading().borrow()
    }
}

/// Turns `Unreachable` into `Busy`. Another shard's silence must not look like that of this leader, or the admin's client
/// would look for another leader.
fn failed(error: Error) -> Error {
    match error.code {
        Code::Unreachable => Error::new(Code::Busy, format!("cannot write a checkpoint: {error}")),
        _ => error,
    }
}

impl ClusterService {
    /// Opens a view of every shard, and returns the first frame. At most `limit` checkpoints may then be open.
    /// `may_compress` says whether the program that writes and verifies the file can read compressed blocks.
    pub(in crate::serve) async fn begin_export(
        &self,
        limit: usize,
        may_compress: bool,
    ) -> Result<(Bytes, ExportCursor)> {
        let _alone = self.shards.exports.beginning.lock().await;
        let number = rand::random();
        // Before the view is opened, so that nothing waits for a shard that is down.
        let count = self.broadcast(Call::Ping, LONG_CALL).await? + 1;
        self.open_view(number, limit)?;
        let begun = self.open_other_views(number, count, may_compress).await;
        self.shards.hold.end(number, None);
        if begun.is_err() {
            self.end_export(number).await;
        }
        begun
    }

    async fn open_other_views(
        &self,
        number: u64,
        count: usize,
        may_compress: bool,
    ) -> Result<(Bytes, ExportCursor)> {
        let (open, release) = (ExportCall::Open(number), ExportCall::Release(number));
        self.broadcast(Call::Export(open), SHORT_CALL).await?;
        let has_held = self.shards.hold.end(number, self.leading_term());
        self.broadcast(Call::Export(release), SHORT_CALL).await?;
        // The hold counts only if no other leader has sent messages meanwhile.
        self.consensus.read_barrier().await?;
        let view = self.shards.exports.get(number)?;
        let own = self.identity.name().server_id()?;
        let settings = self.checkpoint_settings.clone();
        let now = self.clock.now();
        let mut header = blocking(|| export::header(&*view, own, &self.authority, settings, now))?;
        if header.shards as usize != count || (count > 1 && !has_held) {
            return Err(interrupted());
        }
        if header.level >= Feature::MetadataArchive.level() {
            let mut position = vec![next_index(&*view)?];
            let call = Call::Export(ExportCall::NextIndex(number));
            for (_, next) in self.ask_other_shards::<u64>(call, LONG_CALL).await? {
                position.push(next.map_err(failed)?);
            }
            Position(position).store(&mut header);
        }
        let compresses = may_compress && header.level >= Feature::CompressedCheckpoints.level();
        let (first, at) = export::first_frame(header, number);
        Ok((first, if compresses { rounds::start(&at) } else { at }))
    }

    /// The frame at `at`. The views are closed with the last one.
    pub(in crate::serve) async fn export_frame(&self, at: ExportCursor) -> Result<NextFrame> {
        if let Some(positions) = rounds::positions(&at)? {
            return self.export_round(at, positions).await;
        }
        if let Some(last) = export::last_frame(&at) {
            self.end_export(at.export).await;
            return Ok((last, None));
        }
        // This also keeps the view open while other shards are read.
        self.shards.exports.get(at.export)?;
        if self.shards.exports.is_keep_due(at.export) {
            let keep = Call::Export(ExportCall::Keep(at.export));
            self.broadcast(keep, LONG_CALL).await?;
        }
        if at.shard == ShardId::FIRST {
            return self.own_frame(&at);
        }
        let shard = at.shard;
        let call = Call::Export(ExportCall::Frame(at));
        self.ask_shard(shard, call, LONG_CALL).await.map_err(failed)
    }

    /// Reads a block of every unfinished shard, which also keeps their views open.
    async fn export_round(
        &self,
        at: ExportCursor,
        positions: Vec<ExportCursor>,
    ) -> Result<NextFrame> {
        if positions.is_empty() {
            self.end_export(at.export).await;
        } else {
            self.shards.exports.get(at.export)?;
        }
        // Each is a task, because a shard that this process leads blocks its caller.
        let mut reads = Vec::new();
        for position in &positions {
            let read = task::spawn(self.clone().export_part(position.clone()));
            reads.push(AbortOnDropHandle::new(read));
        }
        let mut parts = Vec::new();
        for (position, read) in positions.into_iter().zip(reads) {
            parts.push((position, read.await.map_err(|_| interrupted())??));
        }
        Ok(rounds::frame(at, parts))
    }

    async fn export_part(self, at: ExportCursor) -> Result<rounds::Part> {
        if at.shard == ShardId::FIRST {
            return self.own_part(at);
        }
        let shard = at.shard;
        let call = Call::Export(ExportCall::Part(at));
        self.ask_shard(shard, call, PART_CALL).await.map_err(failed)
    }

    /// Closes the views of a checkpoint. A shard that misses the request closes its own later.
    pub(in crate::serve) async fn end_export(&self, number: u64) {
        let was_open = self.shards.exports.lock().remove(&number).is_some();
        let close = Call::Export(ExportCall::Close(number));
        if was_open && let Err(error) = self.broadcast(close, SHORT_CALL).await {
            tracing::debug!(%error, "cannot close the view of a checkpoint");
        }
    }

    /// Sends a call to all other shards, and returns their number. Fails if any of them does.
    async fn broadcast(&self, call: Call, limit: Duration) -> Result<usize> {
        let replies = self.ask_other_shards::<()>(call, limit).await?;
        let count = replies.len();
        for (_, reply) in replies {
            reply.map_err(failed)?;
        }
        Ok(count)
    }
}
