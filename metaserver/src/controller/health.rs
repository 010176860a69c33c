//! Tracks dataserver heartbeats and derives the liveness of each disk from them. This is soft state of the leader.

mod evictions;
mod planned;
mod settling;
mod speed;
mod status;
mod strain;
mod timeouts;

pub(crate) use timeouts::named;

use self::planned::Planned;
use self::speed::Speeds;
use super::liveness::{DiskLiveness, Event};
use quarry_common::ids::{DiskId, Epoch, ServerId};
use quarry_common::limits::{DOWN_AFTER, kept_from_clients};
use quarry_common::map::rules::Rules;
use quarry_common::map::{ClusterMap, Disk, DiskState};
use quarry_common::retry::Backoff;
use quarry_common::wire::meta::{DiskReport, Liveness};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

/// The leader pings a dataserver that was reported unreachable once it has been silent this long, about one missed
/// heartbeat.
const SUSPECT_AFTER: Duration = Duration::from_secs(1);

/// The default of [`DiskTimeouts::flap_wait`].
pub const FLAP_WAIT: Duration = Duration::from_secs(10);

/// The wait of a flapping disk grows to at most this many times [`DiskTimeouts::flap_wait`].
const FLAP_FACTOR_MAX: u32 = 30;

/// A disk's flap count is reset after it has stayed up this long.
const FLAPS_FORGOTTEN_AFTER: Duration = Duration::from_secs(3600);

/// How many times a disk's downtime is recorded before it is marked out. A leader change loses at most one interval.
const NOTES: u32 = 16;

/// The most space that is reclaimed at a time, in thousandths of the total capacity. One small full disk says little
/// about the others.
const SHORTAGE_MAX: u64 = 100;

/// How long status shows a rejected dataserver after its last attempt.
const REFUSED_FOR: Duration = Duration::from_secs(60);

/// The timeouts of failure detection.
#[derive(Clone, Copy, Debug)]
pub struct DiskTimeouts {
    /// A disk is down after this long without a heartbeat.
    pub down_after: Duration,
    /// A disk that was down for this long is out.
    pub out_after: Duration,
    /// A disk that returns for the second time waits this long before it is up, and twice as long each further time.
    pub flap_wait: Duration,
}

/// The last heartbeat of each dataserver, and the liveness of its disks.
#[derive(Debug)]
pub struct Health {
    /// When this leader started. No silence is counted before this time.
    began_at: Instant,
    timeouts: DiskTimeouts,
    heard: HashMap<ServerId, LastHeartbeat>,
    /// When each dataserver that joined under this leader began to register.
    joined_at: HashMap<ServerId, Instant>,
    /// The disks whose paths were registered as other disks. Such a disk stays out until it is registered again, because
    /// its liveness can still come from a heartbeat that was sent before the replacement.
    replaced: BTreeSet<DiskId>,
    histories: HashMap<DiskId, DiskHistory>,
    /// Each disk's downtime under earlier leaders, kept until it reports healthy.
    down_before: HashMap<DiskId, Duration>,
    /// The downtimes that are recorded in the replicated state.
    noted: HashMap<DiskId, Duration>,
    /// The dataservers that were reported unreachable, and whether a ping to each is in flight.
    suspects: HashMap<ServerId, bool>,
    /// The dataservers that sent a shutdown notice or failed a ping, and have sent no heartbeat since.
    gone: BTreeSet<ServerId>,
    /// The rejected dataservers, each with the time and reason of its latest rejection.
    refused: BTreeMap<ServerId, (Instant, String)>,
    /// Whether any disk's liveness has changed since the last call of [`Health::advance`].
    changed: bool,
    /// The time of the first change of liveness that the placement groups do not reflect yet.
    unplaced_since: Option<Instant>,
    /// The topology for which no timeout expires before a certain time. Any change of the disks clears this.
    quiet: Option<(Epoch, Instant)>,
    /// The disks whose liveness has changed since the last log lines, by their old and new liveness.
    unlogged: Vec<((DiskLiveness, DiskLiveness), Vec<DiskId>)>,
    /// The disks that fail their probes, each with the reason.
    evicted: BTreeMap<DiskId, String>,
    planned: Planned,
    speeds: Speeds,
    strain: strain::Strain,
}

#[derive(Debug)]
struct LastHeartbeat {
    at: Instant,
    disks: Vec<DiskReport>,
    /// The bytes per second that repair copies to each disk.
    copying: HashMap<DiskId, u64>,
}

impl LastHeartbeat {
    fn now(before: Option<&LastHeartbeat>, disks: Vec<DiskReport>, at: Instant) -> LastHeartbeat {
        let rate = |report: &DiskReport| {
            let disk = report.disk?;
            let before = before?;
            let mut reports = before.disks.iter();
            let last = reports.find(|last| last.disk == Some(disk))?;
            let millis = at.saturating_duration_since(before.at).as_millis().max(1) as u64;
            // The counter starts from zero when a dataserver restarts.
            let more = report.copied.saturating_sub(last.copied);
            let now = more.saturating_mul(1_000) / millis;
            let until_now = before.copying.get(&disk).copied().unwrap_or_default();
            // A moving average over about four heartbeats, which soon decays to zero when copying stops.
            let mean = match until_now {
                0 => now,
                until_now => until_now.saturating_mul(3).saturating_add(now) / 4,
            };
            Some((disk, mean))
        };
        let copying = disks.iter().filter_map(rate).collect();
        LastHeartbeat { at, disks, copying }
    }
}

#[derive(Debug)]
struct DiskHistory {
    liveness: DiskLiveness,
    /// When `liveness` last changed.
    since: Instant,
    /// The flap count: how often the disk went down recently. `down_at` is the latest time.
    downs: u32,
    down_at: Option<Instant>,
}

impl DiskHistory {
    fn new(since: Instant) -> DiskHistory {
        DiskHistory {
            liveness: DiskLiveness::Unheard,
            since,
            downs: 0,
            down_at: None,
        }
    }

    /// How long a returning disk must stay healthy before it counts as up.
    fn wait(&self, flap_wait: Duration) -> Duration {
        match self.downs.checked_sub(2) {
            None => Duration::ZERO,
            Some(more) => {
                Backoff::new(flap_wait, flap_wait.saturating_mul(FLAP_FACTOR_MAX)).delay_at(more)
            }
        }
    }

    /// Applies an event, and returns whether the liveness changed.
    fn handle(&mut self, event: Event, flap_wait: Duration, now: Instant) -> bool {
        let before = self.liveness;
        let after = before.after(event);
        if after == before {
            return false;
        }
        if after == DiskLiveness::Down {
            let lately = |at: Instant| now.saturating_duration_since(at) < FLAPS_FORGOTTEN_AFTER;
            let again = self.down_at.is_some_and(lately);
            self.downs = if again { self.downs.saturating_add(1) } else { 1 };
            self.down_at = Some(now);
        }
        (self.liveness, self.since) = (after, now);
        if after == DiskLiveness::Returning && self.wait(flap_wait).is_zero() {
            self.handle(Event::Steady, flap_wait, now);
        }
        true
    }
}

impl Health {
    /// The view of a leader that starts at `now`, with the default down and flap timeouts.
    pub fn new(out_after: Duration, now: Instant) -> Health {
        let timeouts = DiskTimeouts {
            down_after: DOWN_AFTER,
            out_after,
            flap_wait: FLAP_WAIT,
        };
        Health::with_timeouts(timeouts, now)
    }

    /// The view of a leader that starts at `now`.
    pub fn with_timeouts(timeouts: DiskTimeouts, now: Instant) -> Health {
        Health {
            began_at: now,
            timeouts,
            heard: HashMap::new(),
            joined_at: HashMap::new(),
            replaced: BTreeSet::new(),
            histories: HashMap::new(),
            down_before: HashMap::new(),
            noted: HashMap::new(),
            suspects: HashMap::new(),
            gone: BTreeSet::new(),
            refused: BTreeMap::new(),
            changed: true,
            unplaced_since: None,
            quiet: None,
            unlogged: Vec::new(),
            evicted: BTreeMap::new(),
            planned: Planned::default(),
            speeds: Speeds::default(),
            strain: strain::Strain::default(),
        }
    }

    /// Resets the state for a new leadership. Only `noted`, the downtimes in the replicated state, carries over.
    pub fn reset(&mut self, noted: impl IntoIterator<Item = (DiskId, Duration)>, now: Instant) {
        *self = Health::with_timeouts(self.timeouts, now);
        self.noted = noted.into_iter().collect();
        self.down_before.clone_from(&self.noted);
    }

    /// Records that a starting dataserver was admitted, or the reason why it was `refused`.
    pub fn handle_introduced(&mut self, server: ServerId, refused: Option<String>, now: Instant) {
        let Some(why) = refused else {
            self.refused.remove(&server);
            return;
        };
        let before = self.refused.insert(server, (now, why.clone()));
        // The dataserver keeps retrying, so log only when the reason changes.
        if before.is_none_or(|(_, before)| before != why) {
            tracing::warn!("rejected a dataserver: {why}");
        }
    }

    /// Prepares for a registration, which changes the map before its reports count as a heartbeat. Starts the timeout of
    /// a new dataserver, and records which disks are replaced.
    pub(crate) fn handle_registering(
        &mut self,
        map: &ClusterMap,
        server: ServerId,
        reports: &[DiskReport],
        now: Instant,
    ) {
        if !map.topology.servers.contains_key(&server) {
            self.joined_at.insert(server, now);
        }
        for (id, disk) in map.disks_of(server) {
            if reports.iter().any(|report| report.disk == Some(id)) {
                self.replaced.remove(&id);
            } else if reports.iter().any(|report| report.path == disk.path) {
                self.replaced.insert(id);
            }
        }
    }

    /// The reasons for recent rejections of dataservers.
    pub fn refused(&self, now: Instant) -> Vec<String> {
        let lately = |at: Instant| now.saturating_duration_since(at) < REFUSED_FOR;
        let refused = self.refused.values().filter(|(at, _)| lately(*at));
        refused.map(|(_, why)| why.clone()).collect()
    }

    /// Records a heartbeat. It affects only the liveness of the sender's own disks.
    pub fn handle_heartbeat(
        &mut self,
        map: &ClusterMap,
        server: ServerId,
        mut disks: Vec<DiskReport>,
        now: Instant,
    ) {
        self.suspects.remove(&server);
        self.gone.remove(&server);
        for report in &mut disks {
            if let Some(cause) = report.disk.and_then(|disk| self.evicted.get(&disk)) {
                report.failed.get_or_insert_with(|| cause.clone());
            }
            let event = match report.failed {
                None => Event::Well,
                Some(_) => Event::Failed,
            };
            let known = |disk: &DiskId| map.topology.disks.get(disk);
            let own = |disk: &DiskId| known(disk).is_some_and(|disk| disk.server == server);
            if let Some(disk) = report.disk.filter(own) {
                self.handle(disk, event, now);
            }
        }
        let before = self.heard.get(&server);
        let id = |report: &DiskReport| report.disk;
        if before.is_none_or(|before| before.disks.iter().map(id).ne(disks.iter().map(id))) {
            self.quiet = None;
        }
        let heard = LastHeartbeat::now(before, disks, now);
        self.heard.insert(server, heard);
    }

    /// Handles a dataserver's shutdown notice by marking its disks down immediately.
    pub fn handle_goodbye(&mut self, map: &ClusterMap, server: ServerId, now: Instant) {
        self.handle_gone(map, server, now);
    }

    fn handle_gone(&mut self, map: &ClusterMap, server: ServerId, now: Instant) {
        self.gone.insert(server);
        for (disk, _) in map.disks_of(server) {
            self.handle(disk, Event::Gone, now);
        }
    }

    /// Records a report that a dataserver is unreachable. The leader verifies it with a ping before it acts: see
    /// [`Health::due_pings`].
    pub fn handle_suspect(&mut self, map: &ClusterMap, server: ServerId) {
        if map.topology.servers.contains_key(&server) {
            self.suspects.entry(server).or_insert(false);
        }
    }

    /// The dataservers that the leader should ping now. Pass each result to [`Health::handle_ping`].
    pub fn due_pings(&mut self, now: Instant) -> Vec<ServerId> {
        let due = |server: &ServerId| self.silence(*server, now) >= SUSPECT_AFTER;
        let waiting = self.suspects.iter().filter(|(_, asked)| !**asked);
        let due: Vec<ServerId> = waiting.map(|(server, _)| *server).filter(due).collect();
        for server in &due {
            self.suspects.insert(*server, true);
        }
        due
    }

    /// Records the result of a ping to a suspected dataserver.
    pub fn handle_ping(
        &mut self,
        map: &ClusterMap,
        server: ServerId,
        answered: bool,
        now: Instant,
    ) {
        // A heartbeat during the ping has removed the entry, and overrides the ping's result.
        let asked = self.suspects.remove(&server) == Some(true);
        if asked && !answered && self.silence(server, now) >= SUSPECT_AFTER {
            tracing::warn!(%server, "a dataserver that was reported unreachable does not answer pings: marking it down");
            self.handle_gone(map, server, now);
        }
    }

    /// Discounts a pause of this process. It could receive no heartbeats then, so that time does not count as silence
    /// of the dataservers.
    pub fn handle_standstill(&mut self, lasted: Duration, now: Instant) {
        self.began_at = now.min(self.began_at + lasted);
        for heard in self.heard.values_mut() {
            heard.at = now.min(heard.at + lasted);
        }
    }

    fn handle(&mut self, disk: DiskId, event: Event, now: Instant) {
        let began_at = self.began_at;
        let history = self.histories.entry(disk);
        let history = history.or_insert_with(|| DiskHistory::new(began_at));
        let before = history.liveness;
        if history.handle(event, self.timeouts.flap_wait, now) {
            let after = history.liveness;
            self.log_change(disk, (before, after));
            if after != DiskLiveness::Down {
                self.down_before.remove(&disk);
            }
            (self.changed, self.quiet) = (true, None);
            self.unplaced_since.get_or_insert(now);
        }
    }

    /// The current liveness of a disk.
    pub fn liveness(&self, disk: DiskId) -> DiskLiveness {
        self.histories
            .get(&disk)
            .map_or(DiskLiveness::Unheard, |history| history.liveness)
    }

    /// All disks that should now be marked out or back in, with their new states.
    pub fn states(&self, map: &ClusterMap, now: Instant) -> Vec<(DiskId, DiskState)> {
        let many = LazyCell::new(|| self.many_are_down(map));
        let state = |(id, disk): (&DiskId, &Disk)| {
            let history = self.histories.get(id)?;
            let down_for = self.down_for(*id, now);
            let long = down_for.is_some_and(|down_for| down_for >= self.timeouts.out_after);
            let is_held = || *many || self.planned.maintenance.contains_key(&disk.server);
            let state = history.liveness.state(disk.state, long && !is_held())?;
            (state == DiskState::Out || !self.replaced.contains(id)).then_some((*id, state))
        };
        map.topology.disks.iter().filter_map(state).collect()
    }

    /// Whether a disk is up. A disk that has not reported to this leader yet counts as down if earlier leaders recorded
    /// it as down or out, and as unknown otherwise.
    pub fn serves(&self, id: DiskId, disk: &Disk) -> Liveness {
        match self.liveness(id) {
            DiskLiveness::Up => Liveness::Up,
            DiskLiveness::Down | DiskLiveness::Returning => Liveness::Down,
            DiskLiveness::Unheard if disk.state == DiskState::Out => Liveness::Down,
            DiskLiveness::Unheard if self.down_before.contains_key(&id) => Liveness::Down,
            DiskLiveness::Unheard => Liveness::Unknown,
        }
    }

    /// Whether a disk is presumed to serve reads. This includes disks of unknown liveness and returning disks.
    pub fn is_read(&self, id: DiskId, disk: &Disk) -> bool {
        self.liveness(id) == DiskLiveness::Returning || self.serves(id, disk) != Liveness::Down
    }

    /// The disks that serve no reads, in ascending order.
    pub(crate) fn unreadable_disks(&self, map: &ClusterMap) -> Vec<DiskId> {
        let disks = map.topology.disks.iter();
        let down = disks.filter(|(id, disk)| !self.is_read(**id, disk));
        down.map(|(id, _)| *id).collect()
    }

    /// Whether this leader has received a heartbeat from a dataserver.
    pub(crate) fn has_heard(&self, server: ServerId) -> bool {
        self.heard.contains_key(&server)
    }

    /// How long this leader has been able to receive heartbeats.
    pub fn listens_for(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.began_at)
    }

    /// How long a disk has been down, excluding time without a leader. `None` if it is not down.
    fn down_for(&self, disk: DiskId, now: Instant) -> Option<Duration> {
        let history = self.histories.get(&disk)?;
        let before = self.down_before.get(&disk).copied().unwrap_or_default();
        (history.liveness == DiskLiveness::Down)
            .then(|| before.saturating_add(now.saturating_duration_since(history.since)))
    }

    /// The downtimes to record in the replicated state for the next leader. `None` clears the record of a disk that has
    /// returned. Pass them to [`Health::handle_noted`] once they are committed.
    pub fn notes(&self, map: &ClusterMap, now: Instant) -> Vec<(DiskId, Option<Duration>)> {
        let note = |(id, disk): (&DiskId, &Disk)| {
            let noted = self.noted.get(id);
            let is_heard = matches!(
                self.liveness(*id),
                DiskLiveness::Up | DiskLiveness::Returning
            );
            match (self.down_for(*id, now), noted) {
                (Some(down_for), noted) if disk.state != DiskState::Out => {
                    let next =
                        noted.map(|noted| noted.saturating_add(self.timeouts.out_after / NOTES));
                    next.is_none_or(|next| down_for >= next)
                        .then_some((*id, Some(down_for)))
                }
                (None, Some(_)) if is_heard => Some((*id, None)),
                (Some(_) | None, _) => None,
            }
        };
        map.topology.disks.iter().filter_map(note).collect()
    }

    /// Records that `notes` have been committed to the replicated state.
    pub fn handle_noted(&mut self, notes: &[(DiskId, Option<Duration>)]) {
        for (disk, down_for) in notes {
            match down_for {
                Some(down_for) => self.noted.insert(*disk, *down_for),
                None => self.noted.remove(disk),
            };
        }
    }

    /// Whether this looks like a correlated failure: more than a fifth of the disks are down, on more than one host, or
    /// a whole multi-host rack is down in a cluster with several racks. Rebuilding that much data would take longer
    /// than fixing the outage, and it might not fit. Dataservers in maintenance do not count. The rule also applies
    /// within the device class of each pool.
    pub fn many_are_down(&self, map: &ClusterMap) -> bool {
        let rules = map.topology.pools.values().map(Rules::of);
        let mut restricted = rules.filter(|rules| rules.disks.is_some());
        self.many_are_down_among(map, &|_| true)
            || restricted.any(|rules| self.many_are_down_among(map, &|disk| rules.allows(disk)))
    }

    fn many_are_down_among(&self, map: &ClusterMap, counts: &dyn Fn(DiskId) -> bool) -> bool {
        let mut all = 0u32;
        let mut down = 0u32;
        let mut hosts_down: BTreeSet<&str> = BTreeSet::new();
        // For each rack: its hosts, and whether any of its disks is not down.
        let mut racks: BTreeMap<&str, (BTreeSet<&str>, bool)> = BTreeMap::new();
        for (id, disk) in &map.topology.disks {
            let server = map.topology.servers.get(&disk.server);
            let (Some(server), DiskState::In) = (server, disk.state) else {
                continue;
            };
            if !counts(*id) || self.planned.maintenance.contains_key(&disk.server) {
                continue;
            }
            let (hosts, serves) = racks.entry(&server.rack).or_default();
            hosts.insert(&server.host);
            all += 1;
            if self.liveness(*id) == DiskLiveness::Down {
                down += 1;
                hosts_down.insert(&server.host);
            } else {
                *serves = true;
            }
        }
        let rack_down = racks
            .values()
            .any(|(hosts, serves)| !serves && hosts.len() > 1);
        hosts_down.len() > 1 && down * 5 > all || racks.len() > 1 && rack_down
    }

    /// The time since a dataserver's last heartbeat, or since this leader started if it has received none.
    pub(crate) fn silence(&self, server: ServerId, now: Instant) -> Duration {
        let heard = self.heard.get(&server).map(|heard| heard.at);
        let heard = heard.or_else(|| self.joined_at.get(&server).copied());
        now.saturating_duration_since(heard.unwrap_or(self.began_at))
    }

    /// The bytes to free on all disks together. This is zero while every disk accepts another chunk from clients.
    /// Otherwise the fullest disk should regain twice the reserve that clients cannot use, plus one chunk, so that the
    /// next few writes do not fill it again.
    pub fn shortage(&self, map: &ClusterMap) -> u64 {
        let pools = map.topology.pools.values();
        let chunk_len = pools.map(|pool| u64::from(pool.chunk_len_max)).max();
        let chunk_len = chunk_len.unwrap_or(0);
        let reports = self.heard.values().flat_map(|heard| &heard.disks);
        // Skip disks that are not up: their last report may never improve.
        let is_up = |disk: DiskId| self.liveness(disk) == DiskLiveness::Up;
        let mut all = 0;
        let mut missing = 0;
        for report in reports.filter(|report| report.disk.is_some_and(is_up)) {
            let DiskReport { total, free, .. } = *report;
            all += total;
            let kept = kept_from_clients(total);
            if free < kept + chunk_len {
                let short = 2 * kept + chunk_len - free;
                // In thousandths of the capacity. Chunks are spread evenly, so every disk frees the same share.
                missing = missing.max(short.saturating_mul(1_000) / total.max(1));
            }
        }
        all / 1_000 * missing.min(SHORTAGE_MAX)
    }

    fn report(&self, server: ServerId, disk: DiskId) -> Option<&DiskReport> {
        let mut reports = self.heard.get(&server)?.disks.iter();
        reports.find(|report| report.disk == Some(disk))
    }

    fn returns_in(&self, disk: DiskId, now: Instant) -> Option<Duration> {
        let history = self.histories.get(&disk)?;
        (history.liveness == DiskLiveness::Returning).then(|| {
            let waited = now.saturating_duration_since(history.since);
            history.wait(self.timeouts.flap_wait).saturating_sub(waited)
        })
    }
}

#[cfg(test)]
mod tests;
