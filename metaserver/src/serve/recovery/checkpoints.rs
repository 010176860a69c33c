//! Serves checkpoints to admins frame by frame, and writes the scheduled ones.

use crate::kv::KvRead;
use crate::raft::blocking;
use crate::recovery::{Header, NewCheckpoint, Summary, export, prune};
use crate::serve::Service;
use crate::state::recovery::{self, Change};
use quarry_common::limits::PATH_LEN_MAX;
use quarry_common::retention::Retention;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::recovery::{
    Checkpoint, CheckpointSchedule, ExportCursor, RecoveryReply, ScheduleStatus,
};
use quarry_common::worker::Pace;
use quarry_common::{Code, Error, Result};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// The interval between checks of the schedule.
const EVERY: Duration = Duration::from_secs(1);

/// A failed run is repeated after this long, or after the schedule's interval if that is shorter.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// The limit on concurrent checkpoints of admins. Each keeps RocksDB from dropping overwritten records.
const EXPORTS_MAX: usize = 8;

/// A view that has not been read for this long is closed.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// A view of the state, and when it was last read.
type Export = (Arc<dyn KvRead>, Instant);

/// The views that admins are reading, by their random numbers.
#[derive(Default)]
pub(in crate::serve) struct Exports(Mutex<HashMap<u64, Export>>);

impl Exports {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Export>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open(&self, view: Arc<dyn KvRead>) -> Result<u64> {
        let (mut views, number) = (self.lock(), rand::random());
        if views.len() >= EXPORTS_MAX {
            let text = format!("{EXPORTS_MAX} checkpoints are in progress: try again in a minute");
            return Err(Error::new(Code::Overloaded, text));
        }
        views.insert(number, (view, Instant::now()));
        Ok(number)
    }

    fn get(&self, number: u64) -> Result<Arc<dyn KvRead>> {
        let mut views = self.lock();
        let gone = || {
            Error::new(
                Code::Changed,
                "the leader changed during the checkpoint, or the checkpoint stalled",
            )
        };
        let (view, read_at) = views.get_mut(&number).ok_or_else(gone)?;
        *read_at = Instant::now();
        Ok(Arc::clone(view))
    }
}

/// Closes all views when the leadership ends.
struct CloseOnDrop<'a>(&'a Exports);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.lock().clear();
    }
}

/// Writes the scheduled checkpoints and closes abandoned views, forever.
pub(in crate::serve) async fn take_checkpoints(service: Arc<Service>) {
    let _close = CloseOnDrop(&service.exports);
    let worker = service.workers.register("checkpoints", Pace::Every(EVERY));
    loop {
        worker.tick().await;
        service
            .exports
            .lock()
            .retain(|_, (_, read_at)| read_at.elapsed() < IDLE_MAX);
        worker.step(service.run_checkpoint_schedule()).await;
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

impl Service {
    pub(super) fn export(&self, at: Option<ExportCursor>) -> Result<RecoveryReply> {
        let Some(at) = at else {
            let view: Arc<dyn KvRead> = self.kv.view().into();
            let header = blocking(|| self.checkpoint_header(&*view))?;
            let (payload, at) = export::first_frame(header, self.exports.open(view)?);
            return Ok(RecoveryReply::Frame {
                payload,
                next: Some(at),
            });
        };
        if let Some(payload) = export::last_frame(&at) {
            self.exports.lock().remove(&at.export);
            return Ok(RecoveryReply::Frame {
                payload,
                next: None,
            });
        }
        let view = self.exports.get(at.export)?;
        let (payload, next) = blocking(|| export::frame(&*view, &at))?;
        Ok(RecoveryReply::Frame { payload, next })
    }

    fn checkpoint_header(&self, view: &dyn KvRead) -> Result<Header> {
        let own = self.identity.name().server_id()?;
        export::header(
            view,
            own,
            &self.authority,
            self.shared_settings(),
            self.clock.now(),
        )
    }

    pub(super) fn check_checkpoint_schedule(&self, schedule: &CheckpointSchedule) -> Result<()> {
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

    async fn run_checkpoint_schedule(&self) -> Result<()> {
        let status = recovery::checkpoints(&*self.kv)?.schedule;
        let Some(status) = status.filter(|status| is_due(status, self.clock.now())) else {
            return Ok(());
        };
        self.consensus.read_barrier().await?;
        let own = self.identity.name().server_id()?;
        let written = self.write_scheduled(&status.schedule).await;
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
        let set_at = status.set_at;
        self.change_recovery(Change::NoteRun { set_at, outcome })
            .await
    }

    async fn write_scheduled(&self, schedule: &CheckpointSchedule) -> Result<Summary> {
        let (view, dir) = (self.kv.view(), PathBuf::from(&schedule.dir));
        let header = blocking(|| self.checkpoint_header(&*view))?;
        // Until a restore is confirmed, the admin may want an older checkpoint.
        let may_prune = !self.is_held()? && !self.clock.is_in_doubt();
        let rule = may_prune
            .then(|| schedule.keep.parse::<Retention>())
            .transpose()?;
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        let write = move || {
            let summary = write(view, header, &dir, &cancel)?;
            rule.map_or(Ok(()), |rule| prune(&summary, &rule))
                .map(|()| summary)
        };
        let written = tokio::task::spawn_blocking(write).await;
        written.map_err(|error| Error::bug(format!("the checkpoint task failed: {error}")))?
    }
}

fn write(
    view: Box<dyn KvRead>,
    header: Header,
    dir: &Path,
    cancel: &CancellationToken,
) -> Result<Summary> {
    let check = || match cancel.is_cancelled() {
        true => Err(Error::new(
            Code::Stopping,
            "this metaserver no longer leads",
        )),
        false => Ok(()),
    };
    let (first, at) = export::first_frame(header, 0);
    let (mut file, mut next) = (NewCheckpoint::begin(dir, &first, true)?, Some(at));
    while let Some(at) = next {
        check()?;
        let payload;
        (payload, next) = export::frame(&*view, &at)?;
        file.append(&payload)?;
    }
    drop(view);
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
}
