//! Runs scheduled backups on the leader, a few at a time.

mod confinement;
mod process;
mod status;

pub use process::BACKUP_RUNNER;

use super::schedules::last_time;
use crate::serve::ShardService;
use quarry_common::ids::Version;
use quarry_common::repository::Address;
use quarry_common::wire::meta::backups::{Job, Origin, Outcome};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::history;
use quarry_metaserver_state::ops::history::backups::{self, Key};
use quarry_metaserver_state::ops::history::schedules::ScheduleRecord;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// A backup that failed is tried again after this many times its duration, or with the next snapshot. An attempt on a
/// share that is not mounted costs little, so backups resume soon after it returns.
const RETRY_FACTOR: u32 = 20;

/// The bounds of that delay.
const RETRY_MIN: Duration = Duration::from_secs(30);
const RETRY_MAX: Duration = Duration::from_secs(600);

/// The limit on concurrent backups. Each is a process that reads and compresses next to the metaserver.
/// The others take turns.
const AT_ONCE: usize = 2;

/// The hard limit on running backups, including those that are no longer waited for.
const RUNNING_MAX: usize = 8;

/// After this long a backup stops delaying backups to other targets, because its target may be hung.
const WAITED_FOR: Duration = Duration::from_secs(3_600);

/// A target that takes longer to try counts as unusable.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The running jobs, and the last attempt of each schedule.
#[derive(Default)]
pub(super) struct Backups {
    running: JoinSet<(Key, Result<Outcome>)>,
    in_flight: HashMap<Key, InFlight>,
    /// The [`InFlight::at`] of each attempt, and when to repeat it if it failed.
    attempts: HashMap<Key, (Version, Option<Instant>)>,
    /// The results to record in the schedules: the snapshots that have whole backups, and the errors.
    pub results: VecDeque<(Key, Result<Version>)>,
    /// The schedule whose backup started last. The round-robin order continues after it.
    pub last: Option<Key>,
}

/// A running job.
struct InFlight {
    /// The snapshot, or the schedule's number if the job only tries the target.
    at: Version,
    storage: Address,
    begun: Instant,
}

/// The version and the name of a schedule's newest snapshot, unless it has a whole backup.
fn pending(
    service: &ShardService,
    (dir, number): Key,
    schedule: &ScheduleRecord,
) -> Result<Option<(Version, Vec<u8>)>> {
    let all = history::list(&*service.kv, dir, schedule.backed_up, usize::MAX)?;
    let newest = all
        .into_iter()
        .rfind(|(_, record)| record.schedule == Some(number));
    Ok(newest.map(|(at, record)| (at, record.name)))
}

impl Backups {
    /// Waits for a job to end, and queues its results. Cancelling this loses nothing.
    pub async fn wait(&mut self) {
        match self.running.join_next().await {
            Some(Ok((key, outcome))) => self.handle_end(key, outcome, Instant::now()),
            // A panic ends the process.
            Some(Err(_)) | None => std::future::pending().await,
        }
    }

    fn handle_end(&mut self, key: Key, outcome: Result<Outcome>, now: Instant) {
        let Some(InFlight { at, begun, .. }) = self.in_flight.remove(&key) else {
            return;
        };
        let delay =
            (now.saturating_duration_since(begun) * RETRY_FACTOR).clamp(RETRY_MIN, RETRY_MAX);
        self.attempts
            .insert(key, (at, outcome.is_err().then_some(now + delay)));
        if outcome.as_ref().is_ok_and(|outcome| !outcome.is_incomplete) {
            self.results.push_back((key, Ok(at)));
        }
        // A success clears the schedule's error, so the warnings follow it.
        let error = match outcome {
            Ok(outcome) if outcome.warnings.is_empty() => return,
            Ok(outcome) => Error::new(Code::Io, outcome.warnings.join("; ")),
            Err(error) => error,
        };
        tracing::warn!(directory = %key.0, %error, "a scheduled backup has a problem");
        self.results.push_back((key, Err(error)));
    }

    /// Whether another job may begin now. Trials of targets are counted apart, because a command waits for them.
    fn may_start(&self, storage: &Address, is_trial: bool, now: Instant) -> bool {
        let jobs = self
            .in_flight
            .iter()
            .filter(|(key, job)| (job.at == key.1) == is_trial);
        let jobs = jobs.map(|(_, job)| job);
        let is_new = |job: &&InFlight| now.saturating_duration_since(job.begun) <= WAITED_FOR;
        jobs.clone().count() < RUNNING_MAX
            && jobs.clone().filter(is_new).count() < AT_ONCE
            && jobs.filter(|job| job.storage == *storage).count() < AT_ONCE
    }

    /// Starts a backup of a schedule's newest snapshot, or tries the target of a schedule that has none yet. Does nothing
    /// if that is done or running, or if too many other jobs are.
    pub fn begin(
        &mut self,
        service: &Arc<ShardService>,
        key: Key,
        schedule: &ScheduleRecord,
    ) -> Result<()> {
        let (Some(target), Some(program)) = (
            schedule.plan.backup_target(),
            service.settings.program.clone(),
        ) else {
            return Ok(());
        };
        let (dir, number) = key;
        let now = Instant::now();
        let (at, snapshot) = match pending(service, key, schedule)? {
            Some((at, name)) => (at, Some(name)),
            None if schedule.ran_for == number.time() && !schedule.paused => (number, None),
            None => return Ok(()),
        };
        let attempt = self.attempts.get(&key).filter(|(last, _)| *last == at);
        let storage = Address::parse(target).storage();
        if attempt.is_some_and(|(_, retry)| retry.is_none_or(|retry| now < retry))
            || self.in_flight.contains_key(&key)
            || !self.may_start(&storage, snapshot.is_none(), now)
        {
            return Ok(());
        }
        let Some(path) = backups::path_of(&*service.kv.view(), dir)? else {
            return Ok(());
        };
        let is_requested = last_time(&schedule.plan, schedule.ran_for) != Some(schedule.ran_for);
        let record = backups::record(&*service.kv, key)?.unwrap_or_default();
        let job = Job {
            path,
            target: target.to_owned(),
            snapshot,
            patterns: schedule
                .plan
                .backup_patterns()
                .into_iter()
                .map(str::to_owned)
                .collect(),
            origin: Origin {
                number,
                keep: schedule.plan.keep_backups.clone(),
                is_extra: is_requested && record.is_run_by_user,
            },
        };
        self.in_flight.insert(
            key,
            InFlight {
                at,
                storage,
                begun: now,
            },
        );
        self.last = Some(key);
        let service = Arc::clone(service);
        self.running.spawn(async move {
            let work = process::run(&service, &program, job);
            if at != number {
                return (key, work.await);
            }
            let tried = tokio::time::timeout(TRIAL_TIMEOUT, work).await;
            let tried =
                tried.unwrap_or_else(|_| Err(Error::new(Code::Unreachable, "it does not respond")));
            (
                key,
                tried
                    .map_err(|error| error.context("the leading metaserver cannot use the target")),
            )
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::InodeId;

    fn begun(backups: &mut Backups, inode: u64, target: &str, begun: Instant) -> Key {
        let (key, storage) = ((InodeId(inode), Version(0)), Address::parse(target));
        backups.in_flight.insert(
            key,
            InFlight {
                at: Version(inode),
                storage,
                begun,
            },
        );
        key
    }

    #[test]
    fn an_incomplete_backup_is_reported_and_neither_counted_nor_retried() {
        let (mut backups, now) = (Backups::default(), Instant::now());
        let key = begun(&mut backups, 7, "/backups", now);
        let outcome = Outcome {
            is_incomplete: true,
            warnings: vec!["lost".into()],
        };
        backups.handle_end(key, Ok(outcome), now);
        assert_eq!(backups.results, [(key, Err(Error::new(Code::Io, "lost")))]);
        assert_eq!(backups.attempts[&key], (Version(7), None));
    }

    #[test]
    fn a_hung_target_blocks_only_its_own_backups() {
        let (mut backups, start) = (Backups::default(), Instant::now());
        let [hangs, good] = ["/hangs", "/good"].map(Address::parse);
        begun(&mut backups, 1, "/hangs", start);
        assert!(backups.may_start(&hangs, false, start));
        begun(&mut backups, 2, "/hangs", start);
        assert!(!backups.may_start(&good, false, start), "two at a time");
        assert!(backups.may_start(&good, true, start));
        let later = start + WAITED_FOR + Duration::from_secs(1);
        assert!(backups.may_start(&good, false, later));
        assert!(!backups.may_start(&hangs, false, later));
    }
}
