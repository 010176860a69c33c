//! Takes consistent cuts of the shards' logs, and fetches their entries, for the metadata archive.

use super::exports::ExportCall;
use super::{Call, LONG_CALL, SHORT_CALL};
use crate::recovery::archive::{Cut, Logs, Position};
use crate::recovery::export;
use crate::serve::ShardService;
use bytes::Bytes;
use quarry_common::ids::{ShardId, Version};
use quarry_common::version::Feature;
use quarry_common::wire::meta::recovery::ScheduleStatus;
use quarry_common::{Code, Error, Result, codec};
use quarry_metaserver_raft::{LogReader, next_index};
use quarry_metaserver_state::cluster::recovery;
use quarry_metaserver_state::engine::sharding::shard_table;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The interval at which each replica checks whether its log is archived.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// A request of shard 0 about the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::serve) enum LogCall {
    /// Begins the hold with this number, if there is one. `ExportCall::Release` ends it. Reply: `Mark`.
    Mark(Option<u64>),
    /// Reply: at least one of these committed entries, as `Vec<Bytes>`.
    Entries { from: u64, to: u64 },
}

/// One shard's part of [`Logs`].
#[derive(Serialize, Deserialize)]
struct Mark {
    first: u64,
    recent: u64,
    next: u64,
    version: Version,
    /// The shards that this one knows of.
    shards: u32,
}

fn interrupted() -> Error {
    Error::new(
        Code::Changed,
        "the shards or their leaders changed during a cut",
    )
}

impl ShardService {
    /// Gives the service access to its log. It writes an archive only if `archives` is set.
    pub(crate) fn with_log(mut self, log: LogReader, archives: bool) -> ShardService {
        (self.shards.log, self.shards.archives) = (Some(log), archives);
        self
    }

    fn log(&self) -> Result<&LogReader> {
        let missing = || Error::new(Code::NotSupported, "this shard's log cannot be archived");
        self.shards.log.as_ref().ok_or_else(missing)
    }

    /// The schedule of checkpoints, if the log is archived with it.
    pub(in crate::serve) fn archive_schedule(&self) -> Result<Option<ScheduleStatus>> {
        if !self.shards.archives || !self.first().offers(Feature::MetadataArchive)? {
            return Ok(None);
        }
        Ok(recovery::checkpoints(&*self.first().kv)?.schedule)
    }

    /// Keeps the recent entries while there is an archive. A follower needs them when it becomes the leader.
    pub(crate) async fn keep_log_for_archive(self: Arc<Self>) {
        while let Some(log) = &self.shards.log {
            log.keep_recent(!matches!(self.archive_schedule(), Ok(None)));
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    /// Answers the leader of shard 0. The caller has passed a read barrier.
    pub(super) fn answer_log(&self, call: LogCall) -> Result<Bytes> {
        Ok(match call {
            LogCall::Mark(hold) => codec::encode(&self.own_mark(hold)?).into(),
            LogCall::Entries { from, to } => codec::encode(&self.log()?.entries(from, to)?).into(),
        })
    }

    fn own_mark(&self, hold: Option<u64>) -> Result<Mark> {
        let (first, recent) = self.log()?.first_and_recent();
        if let Some(number) = hold {
            let term = self.leading_term().ok_or_else(interrupted)?;
            self.shards.hold.begin(number, term);
        }
        let view = self.kv.view();
        Ok(Mark {
            first,
            recent,
            next: next_index(&*view)?,
            version: export::last_version(&*view)?,
            shards: shard_table::count(&*view)?,
        })
    }

    /// Takes a cut with every change that was acknowledged before the call. Only for the leader of shard 0. No message is
    /// held while a shard is down, or if the logs still end at the cut `known`.
    pub(in crate::serve) async fn take_cut(&self, known: Option<Position>) -> Result<Logs> {
        self.consensus.read_barrier().await?;
        let logs = self.mark_all(None, LONG_CALL).await?;
        if logs.cut.position.0.len() == 1 || known.as_ref() == Some(&logs.cut.position) {
            return Ok(logs);
        }
        let _alone = self.shards.exports.beginning.lock().await;
        let number = rand::random();
        let logs = self.mark_all(Some(number), SHORT_CALL).await;
        let has_held = self.shards.hold.end(number, self.leading_term());
        let release = Call::Export(ExportCall::Release(number));
        let released = self.ask_other_shards::<()>(release, SHORT_CALL).await?;
        let logs = logs?;
        // The hold counts only if no other leader has sent messages meanwhile.
        self.consensus.read_barrier().await?;
        if has_held && released.iter().all(|(_, reply)| reply.is_ok()) {
            Ok(logs)
        } else {
            Err(interrupted())
        }
    }

    async fn mark_all(&self, hold: Option<u64>, limit: Duration) -> Result<Logs> {
        let mut marks = vec![self.own_mark(hold)?];
        let call = Call::Log(LogCall::Mark(hold));
        for (_, mark) in self.ask_other_shards::<Mark>(call, limit).await? {
            marks.push(mark?);
        }
        if marks[0].shards as usize != marks.len() {
            return Err(interrupted());
        }
        let position = |field: fn(&Mark) -> u64| Position(marks.iter().map(field).collect());
        Ok(Logs {
            first: position(|mark| mark.first),
            recent: position(|mark| mark.recent),
            cut: Cut {
                time: self.clock.now(),
                position: position(|mark| mark.next),
                versions: marks.iter().map(|mark| mark.version).collect(),
            },
        })
    }

    /// The first of a shard's committed entries from `from` to `to`, and as many more as fit into a message.
    pub(in crate::serve) async fn fetch_entries(
        &self,
        shard: ShardId,
        from: u64,
        to: u64,
    ) -> Result<Vec<Bytes>> {
        if shard == self.shard() {
            return self.log()?.entries(from, to);
        }
        self.ask_shard(shard, Call::Log(LogCall::Entries { from, to }), LONG_CALL)
            .await
    }
}
