//! Serves checkpoints to admins frame by frame, and writes the scheduled ones.

use crate::recovery::{NewCheckpoint, Summary, oldest_scheduled, prune};
use crate::serve::cluster::ClusterService;
use crate::serve::shards::exports::EXPORTS_MAX;
use bytes::Bytes;
use quarry_common::limits::PATH_LEN_MAX;
use quarry_common::retention::Retention;
use quarry_common::time::Nanos;
use quarry_common::wire::Revision;
use quarry_common::wire::meta::protection::PublicKey;
use quarry_common::wire::meta::recovery::{
    Checkpoint, CheckpointSchedule, ExportCursor, RecoveryReply, ScheduleStatus,
};
use quarry_common::{Code, Error, Result, task};
use quarry_metaserver_state::cluster::protection;
use quarry_metaserver_state::cluster::recovery::{self, Change};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// A failed run is repeated after this long, or after the schedule's interval if that is shorter.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// The frames that may wait for the thread that writes a scheduled checkpoint.
const QUEUED_FRAMES_MAX: usize = 2;

/// After a run that took at least [`LONG_RUN`], the schedule rests this many times as long, whatever its interval is.
const REST_FACTOR: u32 = 3;
const LONG_RUN: Duration = Duration::from_secs(10);

/// The longest rest, because a run may also have waited for a hung directory.
const REST_MAX: Duration = Duration::from_secs(3_600);

/// This leader's last scheduled checkpoint, successful or not.
pub(in crate::serve) struct LastRun {
    set_at: Nanos,
    took: Duration,
    ended: Instant,
}

impl LastRun {
    /// Whether the schedule of `set_at` must still rest. The rest is shorter if the archive has requested a checkpoint.
    fn postpones(&self, set_at: Nanos, is_requested: bool, now: Instant) -> bool {
        let rest = self.took * if is_requested { 1 } else { REST_FACTOR };
        self.set_at == set_at && self.took >= LONG_RUN && now < self.ended + rest.min(REST_MAX)
    }
}

/// Whether a schedule should run. A run that is dated in the future does not postpone the next.
fn is_due(status: &ScheduleStatus, now: Nanos) -> bool {
    let every = Duration::from_secs(status.schedule.every_seconds.into());
    let is_older = |then: Nanos, age: Duration| now.since(then).max(then.since(now)) >= age;
    match (&status.failure, &status.last) {
        (Some((failed_at, _)), _) => is_older(*failed_at, every.min(RETRY_AFTER)),
        (None, Some(last)) => is_older(last.taken_at, every),
        (None, None) => true,
    }
}

pub(super) fn check_path(path: &str) -> Result<()> {
    if path.len() <= PATH_LEN_MAX && path.starts_with('/') && !path.contains('\0') {
        return Ok(());
    }
    let text = format!(
        "invalid path for checkpoints: expected an absolute path of at most {PATH_LEN_MAX} bytes"
    );
    Err(Error::new(Code::Invalid, text))
}

impl ClusterService {
    pub(super) async fn export(
        &self,
        at: Option<ExportCursor>,
        client: Revision,
    ) -> Result<RecoveryReply> {
        let (payload, next) = match at {
            Some(at) => self.export_frame(at).await?,
            None => {
                // Before the views open, so that no later rewrite loses its old copy.
                self.change_protection(protection::Change::Begin).await?;
                let (payload, at) = self
                    .begin_export(EXPORTS_MAX, client >= Revision::V4)
                    .await?;
                (payload, Some(at))
            }
        };
        Ok(RecoveryReply::Frame { payload, next })
    }

    pub(in crate::serve::cluster) fn check_checkpoint_schedule(
        &self,
        schedule: &CheckpointSchedule,
    ) -> Result<()> {
        check_path(&schedule.dir)?;
        schedule.keep.parse::<Retention>()?.zone()?;
        let resolve =
            |path: &Path| std::path::absolute(path).unwrap_or_else(|_| PathBuf::from(path));
        let text = if schedule.every_seconds == 0 {
            "invalid interval between checkpoints: expected a second or more".to_owned()
        } else if Path::new(&schedule.dir).starts_with(resolve(&self.settings.dir)) {
            format!(
                "{} is inside the metaserver's directory, and would be lost with it: choose another disk",
                schedule.dir
            )
        } else {
            return Ok(());
        };
        Err(Error::new(Code::Invalid, text))
    }

    pub(in crate::serve) async fn run_checkpoint_schedule(
        &self,
        last_run: &mut Option<LastRun>,
    ) -> Result<()> {
        let (status, key) = {
            let view = self.kv.view();
            (
                recovery::checkpoints(&*view)?.schedule,
                protection::load(&*view)?.key,
            )
        };
        let is_requested = self.take_checkpoint_request();
        let Some(status) = status.filter(|status| {
            is_due(status, self.clock.now())
                || (is_requested && status.failure.is_none())
                || self.needs_early_checkpoint(status)
        }) else {
            return Ok(());
        };
        let set_at = status.set_at;
        let began = Instant::now();
        if last_run
            .as_ref()
            .is_some_and(|last| last.postpones(set_at, is_requested, began))
        {
            return Ok(());
        }
        self.consensus.read_barrier().await?;
        let own = self.identity.name().server_id()?;
        let written = self.write_scheduled(&status, key).await;
        *last_run = Some(LastRun {
            set_at,
            took: began.elapsed(),
            ended: Instant::now(),
        });
        let written = match written {
            // Leaders are moving. A recorded failure would keep the archive waiting for a minute.
            Err(error) if is_requested && matches!(error.code, Code::Changed | Code::Busy) => {
                return Err(error);
            }
            written => written,
        };
        let outcome = written.map_err(|error| format!("metaserver {own}: {error}"));
        if let Err(why) = &outcome {
            tracing::warn!("the scheduled checkpoint failed: {why}");
        }
        let outcome = outcome.map(|summary| Checkpoint {
            taken_at: summary.header.taken_at,
            server: Some(own),
            path: summary.path.display().to_string(),
            bytes: summary.bytes,
        });
        self.change_recovery(Change::NoteRun { set_at, outcome })
            .await
    }

    async fn write_scheduled(
        &self,
        status: &ScheduleStatus,
        key: Option<PublicKey>,
    ) -> Result<Summary> {
        let schedule = &status.schedule;
        let share = self.share(status.set_at)?;
        // Until a restore is confirmed, the admin may want an older checkpoint.
        let may_prune = !self.is_held()? && !self.clock.is_in_doubt();
        let rule = may_prune
            .then(|| schedule.keep.parse::<Retention>())
            .transpose()?;
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        // The admins' checkpoints cannot take the schedule's place.
        let (first, at) = self.begin_export(EXPORTS_MAX + 1, true).await?;
        let number = at.export;
        let (frames, queued) = mpsc::channel(QUEUED_FRAMES_MAX);
        let writer = task::spawn_blocking(move || -> Result<_> {
            let mount = share.check()?;
            let summary = write(&share.dir, &first, key.as_ref(), queued, &cancel)?;
            let found = oldest_scheduled(&summary)?;
            rule.map_or(Ok(()), |rule| prune(&summary, &rule))?;
            let kept = oldest_scheduled(&summary)?;
            Ok((summary, mount, protection::Change::Pruned { found, kept }))
        });
        let sent = self.send_frames(at, frames).await;
        self.end_export(number).await;
        let written = writer.await;
        // Without all frames the writer fails too, but does not know why.
        sent?;
        let (summary, mount, pruned) = written
            .map_err(|error| Error::bug(format!("the checkpoint task failed: {error}")))??;
        self.note_mount(status.set_at, mount).await?;
        self.change_protection(pruned).await.map(|()| summary)
    }

    /// Sends the frames from `at` on, unless the writer fails first.
    async fn send_frames(&self, at: ExportCursor, frames: mpsc::Sender<Bytes>) -> Result<()> {
        let mut next = Some(at);
        while let Some(at) = next {
            let payload;
            (payload, next) = self.export_frame(at).await?;
            if frames.send(payload).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}

fn write(
    dir: &Path,
    first: &[u8],
    key: Option<&PublicKey>,
    mut frames: mpsc::Receiver<Bytes>,
    cancel: &CancellationToken,
) -> Result<Summary> {
    let check = || {
        if cancel.is_cancelled() {
            Err(Error::new(
                Code::Stopping,
                "this metaserver no longer leads",
            ))
        } else {
            Ok(())
        }
    };
    let mut file = NewCheckpoint::begin_with_key(dir, first, true, key)?;
    while let Some(payload) = frames.blocking_recv() {
        file.append(&payload)?;
    }
    check()?;
    file.finish_unless(check)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_runs_at_once_then_at_its_interval_and_soon_after_a_failure() {
        let at = |seconds| Nanos::from_parts(seconds, 0);
        let due_at = |last: Option<i64>, failed: Option<i64>, now| {
            let status = ScheduleStatus {
                schedule: CheckpointSchedule {
                    dir: "/c".into(),
                    every_seconds: 3_600,
                    keep: "last=1".into(),
                },
                set_at: at(0),
                last: last.map(|last| Checkpoint {
                    taken_at: at(last),
                    server: None,
                    path: String::new(),
                    bytes: 0,
                }),
                failure: failed.map(|failed| (at(failed), String::new())),
            };
            is_due(&status, at(now))
        };
        assert!(due_at(None, None, 0));
        assert!(!due_at(Some(10), None, 3_609) && due_at(Some(10), None, 3_610));
        assert!(!due_at(Some(10), Some(4_000), 4_059) && due_at(Some(10), Some(4_000), 4_060));
        assert!(due_at(Some(1_000_000), None, 20));
    }

    #[test]
    fn long_runs_are_never_back_to_back() {
        let rests = |took, set_at, is_requested, after| {
            let last = LastRun {
                set_at: Nanos(1),
                took: Duration::from_secs(took),
                ended: Instant::now(),
            };
            last.postpones(
                Nanos(set_at),
                is_requested,
                last.ended + Duration::from_secs(after),
            )
        };
        assert!(rests(600, 1, false, 1_799) && !rests(600, 1, false, 1_800));
        assert!(rests(600, 1, true, 599) && !rests(600, 1, true, 600));
        assert!(!rests(600, 2, false, 0), "a new schedule runs at once");
        assert!(!rests(9, 1, false, 0) && !rests(86_400, 1, false, 3_600));
    }
}
