//! Writes the metadata archive on the leader of shard 0: each second, a consistent cut and the entries before it.
//!
//! The archiver only reads committed entries, so no commit waits for it.

use crate::recovery::archive::{Destination, History, Writer};
use crate::serve::cluster::ClusterService;
use quarry_common::sync::lock;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::recovery::ArchiveStatus;
use quarry_common::worker::Pace;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::{protection, recovery};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::{sleep, sleep_until};

/// The interval between cuts. It leaves time for an election within the five seconds that may be lost.
const CUT_EVERY: Duration = Duration::from_secs(1);

/// The interval between checks for another schedule.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// The progress of the archive under this leader and schedule.
#[derive(Default)]
pub(in crate::serve::cluster) struct Progress {
    /// When the last complete round began, or else the archiver.
    complete_at: Option<Instant>,
    reaches: Option<Nanos>,
    failure: Option<String>,
    wants_checkpoint: bool,
}

type Job = Box<dyn FnOnce(&mut Writer) + Send>;

/// The thread that owns the writer. Nothing joins it, so a hung directory cannot keep the metaserver from stopping.
struct WriterThread(mpsc::Sender<Job>);

impl WriterThread {
    fn start(mut writer: Writer) -> Result<WriterThread> {
        let (jobs, queue) = mpsc::channel::<Job>();
        std::thread::Builder::new()
            .name("archive".into())
            .spawn(move || queue.into_iter().for_each(|job| job(&mut writer)))
            .map_err(|error| Error::new(Code::Io, format!("cannot start a thread: {error}")))?;
        Ok(WriterThread(jobs))
    }

    async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Writer) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (reply, replied) = oneshot::channel();
        let job: Job = Box::new(move |writer: &mut Writer| drop(reply.send(job(writer))));
        // A job that is not sent drops `reply`.
        self.0.send(job).ok();
        replied
            .await
            .map_err(|_| Error::bug("the archive's thread has ended"))?
    }
}

/// Archives the logs whenever checkpoints are scheduled, until it is dropped.
pub(in crate::serve::cluster) async fn archive_logs(service: ClusterService) {
    loop {
        *lock(&service.state.archive) = Progress {
            complete_at: Some(Instant::now()),
            ..Progress::default()
        };
        match service
            .unless_rescheduled(Box::pin(service.archive()))
            .await
        {
            None => continue,
            Some(Ok(())) => {}
            Some(Err(error)) => tracing::warn!(%error, "cannot start the metadata archive"),
        }
        sleep(CHECK_EVERY).await;
    }
}

impl ClusterService {
    /// Drops `work` when the schedule of checkpoints is replaced, which is the way out of a hung directory.
    pub(in crate::serve) async fn unless_rescheduled<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let set_at = || Some(recovery::checkpoints(&*self.kv).ok()?.schedule?.set_at);
        let before = set_at();
        let replaced = async {
            while set_at() == before {
                sleep(CHECK_EVERY).await;
            }
        };
        tokio::select! {
            done = work => Some(done),
            () = replaced => None,
        }
    }

    /// The state of the archive, if there is one.
    pub(in crate::serve::cluster) fn archive_status(&self) -> Result<Option<ArchiveStatus>> {
        let schedule = self.archive_schedule()?;
        let progress = lock(&self.state.archive);
        Ok(schedule.map(|schedule| ArchiveStatus {
            reaches: progress.reaches.filter(|time| *time >= schedule.set_at),
            lag: progress
                .complete_at
                .map_or(Duration::ZERO, |at| at.elapsed()),
            failure: progress.failure.clone(),
        }))
    }

    /// Whether the archive lacks a checkpoint to start from. It asks again after its next cut.
    pub(in crate::serve) fn take_checkpoint_request(&self) -> bool {
        std::mem::take(&mut lock(&self.state.archive).wants_checkpoint)
    }

    fn archive_destination(&self) -> Result<Option<Destination>> {
        if self.archive_schedule()?.is_none() {
            return Ok(None);
        }
        // The key changes together with the schedule.
        let view = self.kv.view();
        let key = protection::load(&*view)?.key;
        let incarnation = recovery::last_restore(&*view)?.map(|restore| restore.incarnation);
        let schedule = recovery::checkpoints(&*view)?.schedule;
        Ok(schedule.map(|status| Destination {
            dir: status.schedule.dir.into(),
            history: History::new(self.identity.name().cluster, incarnation),
            set_at: status.set_at,
            key,
        }))
    }

    /// Returns at once if nothing is to be archived, and otherwise never.
    async fn archive(&self) -> Result<()> {
        let Some(to) = self.archive_destination()? else {
            return Ok(());
        };
        let worker = self.workers.register("archive", Pace::Every(CUT_EVERY));
        let thread = WriterThread::start(Writer::new(to.clone()))?;
        let mut rotated_for = None;
        loop {
            let began_at = Instant::now();
            let now = self.clock.now();
            let round = async {
                if let Err(error) = self.check_share(&thread, to.set_at).await {
                    self.note_round(&Err(error.clone()), began_at, now);
                    return Err(error);
                }
                let archived = self.archive_cut(&thread, to.set_at).await;
                self.note_round(&archived, began_at, now);
                // Also after a failure, because the disk may be full.
                let pruned = self.prune_archive(&thread, &mut rotated_for).await;
                archived.and(pruned)
            };
            worker.step(round).await;
            sleep_until((began_at + CUT_EVERY).into()).await;
        }
    }

    async fn check_share(&self, thread: &WriterThread, set_at: Nanos) -> Result<()> {
        let share = self.share(set_at)?;
        let found = thread.run(move |_| share.check()).await?;
        self.note_mount(set_at, found).await
    }

    /// Archives everything up to a new cut. Returns whether the directory has a checkpoint that leads to it.
    async fn archive_cut(&self, thread: &WriterThread, set_at: Nanos) -> Result<bool> {
        let known = thread.run(Writer::prepare).await?;
        let logs = Box::pin(self.take_cut(known)).await?;
        // Later changes belong to the next schedule, which may encrypt them.
        if self.archive_schedule()?.map(|status| status.set_at) != Some(set_at) {
            return Err(Error::new(Code::Stopping, "the schedule was replaced"));
        }
        let cut = logs.cut.clone();
        let share = self.share(set_at)?;
        // The share may have gone during the cut, and a new segment would create the directory.
        let begin = move |writer: &mut Writer| share.check().and_then(|_| writer.begin(&logs));
        if let Some(start) = thread.run(begin).await? {
            for shard in cut.position.shards() {
                let mut from = start.get(shard);
                let to = cut.position.get(shard);
                while from < to {
                    let entries = self.fetch_entries(shard, from, to).await?;
                    from += entries.len() as u64;
                    thread
                        .run(move |writer| writer.append(shard, entries))
                        .await?;
                }
            }
            thread.run(move |writer| writer.commit(cut)).await?;
        }
        thread.run(Writer::has_base).await
    }

    fn note_round(&self, archived: &Result<bool>, began_at: Instant, time: Nanos) {
        let mut progress = lock(&self.state.archive);
        progress.wants_checkpoint = matches!(archived, Ok(false));
        progress.failure = match archived {
            Ok(true) => None,
            Ok(false) => Some("it is waiting for a new checkpoint to start from".into()),
            Err(error) => Some(error.to_string()),
        };
        if progress.failure.is_none() {
            (progress.complete_at, progress.reaches) = (Some(began_at), Some(time));
        }
    }

    /// Deletes expired segments. `rotated_for` is the time of the checkpoint after which they were last determined.
    async fn prune_archive(
        &self,
        thread: &WriterThread,
        rotated_for: &mut Option<Nanos>,
    ) -> Result<()> {
        // Until a restore is confirmed, the admin may want another point in time.
        if self.is_held()? || self.clock.is_in_doubt() {
            return Ok(());
        }
        let last = self.archive_schedule()?.and_then(|status| status.last);
        let last = last.map(|last| last.taken_at);
        if std::mem::replace(rotated_for, last) != last {
            thread.run(Writer::rotate).await?;
        }
        thread.run(Writer::delete_expired).await
    }
}
