//! Polls the cluster and keeps the results in memory, so that the load on the leader does not depend on the number of
//! open pages, and a page never waits for a server that is down.

use crate::connections::{Connections, Principal};
use crate::overview::{Event, Events, Overview, Polled, Progress, Report};
use crate::server::Reporter;
use crate::unix_millis;
use bytes::Bytes;
use quarry_admin::health::Health;
use quarry_admin::status::{self, ClusterReport};
use quarry_client::{Client, Diagnosis, Role};
use quarry_common::ids::DiskId;
use quarry_common::sync::lock;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::account::Accounts;
use quarry_common::wire::meta::dashboard::{DashboardOp, DashboardReply, SAMPLES_MAX, Sample};
use quarry_common::wire::meta::workers::REPORT_EVERY;
use quarry_common::{Code, Error, Result};
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// The interval between polls while no page is open. They only feed the events.
const UNWATCHED_INTERVAL: Duration = Duration::from_secs(10);

/// The dashboard counts as watched for this long after a request.
const WATCHED_FOR: Duration = Duration::from_secs(30);

/// How long polls may fail although there is a leader, before the overview says so. An election causes less.
const FAILURE_TOLERATED: Duration = Duration::from_secs(15);

/// How far back the charts go.
const SAMPLES_SPAN: Duration = Duration::from_secs(30 * 60);

/// The result of the latest poll.
pub struct Snapshot {
    /// The overview, encoded once for all pages.
    pub json: Bytes,
    pub disk_states: BTreeMap<DiskId, String>,
}

#[derive(Default)]
struct History {
    samples: VecDeque<Sample>,
    events: Events,
    /// The file that keeps the events across a restart, and its contents.
    events_file: Option<(PathBuf, Vec<u8>)>,
    /// With their change counter.
    accounts: Option<(u64, Arc<Accounts>)>,
}

/// The cached state of the cluster.
pub struct Observer {
    reporter: Option<Reporter>,
    snapshot: watch::Sender<Option<Arc<Snapshot>>>,
    history: Mutex<History>,
    visited_at: Mutex<Option<Instant>>,
    /// Signals the first request after a time without any.
    visitor: Notify,
}

/// The state of the polling loop.
struct Rounds {
    user: Principal,
    overview: Option<Overview>,
    progress: Progress,
    succeeded_at: Instant,
}

impl Observer {
    pub fn new(reporter: Option<Reporter>) -> Observer {
        Observer {
            reporter,
            snapshot: watch::Sender::new(None),
            history: Mutex::default(),
            visited_at: Mutex::default(),
            visitor: Notify::new(),
        }
    }

    /// Notes a request of a user who has logged in.
    pub fn note_visit(&self) {
        if !self.is_watched() {
            self.visitor.notify_one();
        }
        *lock(&self.visited_at) = Some(Instant::now());
    }

    fn is_watched(&self) -> bool {
        lock(&self.visited_at).is_some_and(|at| at.elapsed() < WATCHED_FOR)
    }

    pub async fn first_visit(&self) {
        self.visitor.notified().await;
    }

    /// The latest snapshot. Waits only if there has never been one.
    pub async fn snapshot(&self) -> Result<Arc<Snapshot>> {
        let mut snapshots = self.snapshot.subscribe();
        let latest = snapshots.wait_for(Option::is_some).await;
        let latest = latest.ok().and_then(|latest| Option::clone(&latest));
        latest.ok_or_else(|| Error::new(Code::Unreachable, "the dashboard is stopping"))
    }

    /// The samples that are newer than `after`, in the milliseconds of the API.
    pub fn samples(&self, after: i64) -> Vec<Sample> {
        let history = lock(&self.history);
        let newer = history
            .samples
            .iter()
            .filter(|sample| unix_millis(sample.at) > after);
        newer.copied().collect()
    }

    /// Continues the events in a file, and keeps it current. A missing or damaged file counts as empty.
    pub fn keep_events_in(&self, path: PathBuf) {
        let (mut history, stored) = (
            lock(&self.history),
            std::fs::read(&path).unwrap_or_default(),
        );
        history.events = serde_json::from_slice(&stored).unwrap_or_default();
        history.events_file = Some((path, stored));
    }

    fn note_events(&self, overview: &Overview) {
        let history = &mut *lock(&self.history);
        history.events.observe(overview);
        if let Some((path, stored)) = &mut history.events_file
            && let Ok(new) = serde_json::to_vec(&history.events)
            && new != *stored
        {
            if let Err(error) = quarry_common::durable::replace_private(path, &new) {
                tracing::warn!(%error, "cannot save the dashboard's events in {}", path.display());
            }
            *stored = new;
        }
    }

    pub fn events(&self) -> Vec<Event> {
        lock(&self.history).events.newest_first()
    }

    /// The accounts as of the latest poll, if there was one.
    pub fn accounts(&self) -> Option<Arc<Accounts>> {
        let history = lock(&self.history);
        history
            .accounts
            .as_ref()
            .map(|(_, accounts)| Arc::clone(accounts))
    }

    /// Polls until it is dropped.
    pub async fn run(&self, connections: &Connections) {
        let mut rounds = Rounds {
            user: Principal::observer(),
            overview: None,
            progress: Progress::default(),
            succeeded_at: Instant::now(),
        };
        loop {
            connections.expire(Instant::now());
            if let Some(overview) = Box::pin(self.observe(connections, &mut rounds)).await {
                self.publish(&overview);
                rounds.overview = Some(overview);
            }
            let pause = if self.is_watched() { REPORT_EVERY } else { UNWATCHED_INTERVAL };
            tokio::time::timeout(pause, self.visitor.notified())
                .await
                .ok();
        }
    }

    /// Returns the new overview, or `None` to keep the previous one.
    async fn observe(&self, connections: &Connections, rounds: &mut Rounds) -> Option<Overview> {
        // While there is no leader, a probe says so sooner than a request.
        if rounds
            .overview
            .as_ref()
            .is_some_and(|last| !last.has_leader)
            && let Some(overview) = Box::pin(without_leader(connections, rounds)).await
        {
            return Some(overview);
        }
        let error = match Box::pin(self.poll(connections, &rounds.user)).await {
            Ok(polled) => {
                rounds.succeeded_at = Instant::now();
                connections.learn(&polled.report.status.metaservers);
                let now = (Nanos::now(), rounds.succeeded_at);
                return Some(Overview::of(&polled, &mut rounds.progress, now));
            }
            Err(error) => error,
        };
        tracing::debug!(%error, "the dashboard cannot fetch the status");
        connections.close(&rounds.user);
        if let Some(overview) = Box::pin(without_leader(connections, rounds)).await {
            return Some(overview);
        }
        let is_lasting = rounds.succeeded_at.elapsed() > FAILURE_TOLERATED;
        is_lasting.then(|| Overview::after_error(rounds.overview.as_ref(), &error, Nanos::now()))
    }

    async fn poll(&self, connections: &Connections, user: &Principal) -> Result<Polled> {
        let client = connections.get(user).await?;
        let (report, map, scrub, changes) = tokio::join!(
            self.report(&client),
            Box::pin(client.refresh_map()),
            Box::pin(client.scrub_status()),
            Box::pin(self.poll_changes(&client)),
        );
        unless_too_old(changes)?;
        let (report, health) = report?;
        Ok(Polled {
            report,
            health,
            map: map?,
            scrub: unless_too_old(scrub)?,
        })
    }

    async fn report(&self, client: &Client) -> Result<(Report, Option<Health>)> {
        if let Some(reporter) = self.reporter {
            return Ok((reporter(client.clone()).await?, None));
        }
        let cluster = ClusterReport::polled(client).await?;
        let health = cluster.health();
        let report = Report {
            summary: status::json(&cluster)?,
            status: cluster.report,
            metaservers: cluster.metaservers,
        };
        Ok((report, Some(health)))
    }

    async fn poll_changes(&self, client: &Client) -> Result<()> {
        let op = {
            let history = lock(&self.history);
            DashboardOp::Poll {
                after: history.samples.back().map_or(Nanos(0), |sample| sample.at),
                accounts: history.accounts.as_ref().map(|(changes, _)| *changes),
            }
        };
        let DashboardReply::Poll { samples, accounts } = client.dashboard(op).await? else {
            return Err(Error::malformed("unexpected reply to a poll"));
        };
        let mut history = lock(&self.history);
        append(&mut history.samples, samples);
        if let Some((changes, accounts)) = accounts {
            history.accounts = Some((changes, Arc::from(accounts)));
        }
        Ok(())
    }

    fn publish(&self, overview: &Overview) {
        self.note_events(overview);
        match serde_json::to_vec(overview) {
            Ok(json) => {
                let disks = overview
                    .disks()
                    .map(|(_, disk)| (disk.disk, disk.state.clone()));
                self.snapshot.send_replace(Some(Arc::new(Snapshot {
                    json: json.into(),
                    disk_states: disks.collect(),
                })));
            }
            Err(error) => tracing::warn!(%error, "cannot encode the dashboard's overview"),
        }
    }
}

/// Probes the metaservers, and returns an overview if none of them leads.
async fn without_leader(connections: &Connections, rounds: &Rounds) -> Option<Overview> {
    let file = connections.client_file(&rounds.user).ok()?;
    let diagnosis = Diagnosis::of(&file).await.ok()?;
    let leads = diagnosis
        .probe
        .0
        .iter()
        .any(|result| matches!(result.says, Role::Leads));
    (!leads).then(|| Overview::without_leader(rounds.overview.as_ref(), &diagnosis, Nanos::now()))
}

/// A leader of the first release lacks some requests. The dashboard then shows what it has.
fn unless_too_old<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.code == Code::NotSupported => Ok(None),
        result => result.map(Some),
    }
}

fn append(kept: &mut VecDeque<Sample>, newer: Vec<Sample>) {
    kept.extend(newer);
    let newest = kept.back().map_or(Nanos(0), |sample| sample.at);
    kept.retain(|sample| newest.since(sample.at) <= SAMPLES_SPAN);
    kept.drain(..kept.len().saturating_sub(SAMPLES_MAX));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_bounded_in_number_and_age() {
        let at = |seconds| Sample {
            at: Nanos::from_parts(seconds, 0),
            ..Sample::default()
        };
        let mut kept = VecDeque::new();
        append(&mut kept, (0..1_000).map(at).collect());
        assert_eq!((kept.len(), kept[0]), (SAMPLES_MAX, at(100)));
        append(&mut kept, vec![at(999 + 1_800)]);
        assert_eq!(kept, [at(999), at(2_799)]);
    }
}
