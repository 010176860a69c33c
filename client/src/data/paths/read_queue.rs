//! Assigns the units of long reads to replicas.
//!
//! A disk gets only enough requests to stay busy. The other units wait here, in order, for the first of their replicas
//! with capacity. So a disk that is slow or serves other clients gets fewer, and small reads find short queues.

use super::SLOW_FACTOR;
use super::estimators::Throughput;
use quarry_common::ids::{ChunkId, DiskId};
use quarry_common::sync::lock;
use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

/// A disk's queue holds the work of this time, and at least one unit.
const QUEUE_SECONDS: f64 = 0.03;
const UNIT_LEN: f64 = (1 << 20) as f64;

/// A replica on this host gets this many times as much, so that the page cache usually holds only one.
const LOCAL_FACTOR: f64 = 4.0;

/// A disk of at least this rate reads aligned runs of this length whole, because seeks would cost it more than waits.
const RUN_RATE_MIN: f64 = 32e6;
const RUN_LEN: u32 = 4 << 20;

/// An idle disk is measured again after the time of this many units, within these bounds in seconds.
const REMEMBERED_UNITS: f64 = 20.0;
const REMEMBERED_SECONDS: (f64, f64) = (0.5, 30.0);

/// The interval at which a unit in flight is compared with the other replicas.
const COMPARE_EVERY: Duration = Duration::from_millis(250);

/// A unit stops waiting if none of its replicas has finished a read for this long. All waiting units then start at once,
/// so a narrow link must not get this far.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// A unit's place in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

impl Ticket {
    /// Take it before spawning the unit's task, because tasks start in any order.
    pub fn next() -> Ticket {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Ticket(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// A unit to read.
pub struct ReadUnit {
    pub chunk: ChunkId,
    pub offset: u32,
    pub len: u32,
    /// Best first, each with whether it is on this host.
    pub replicas: Vec<(DiskId, bool)>,
}

impl ReadUnit {
    fn run(&self) -> Option<(ChunkId, u32)> {
        Some((self.chunk, self.offset / RUN_LEN))
    }
}

#[derive(Clone, Copy, Default)]
struct Disk {
    in_flight: u64,
    throughput: Throughput,
    /// When it last became busy or finished a read.
    advanced_at: Option<Instant>,
    run: Option<(ChunkId, u32)>,
}

/// The disk of a unit, with the bytes that it then had in flight.
type Assignment = (DiskId, u64);

struct Entry {
    unit: ReadUnit,
    assigned: Option<Assignment>,
    waiter: Option<oneshot::Sender<DiskId>>,
}

#[derive(Default)]
struct State {
    disks: HashMap<DiskId, Disk>,
    units: BTreeMap<Ticket, Entry>,
}

/// The state of a disk, without a rate that is outdated.
fn current(disks: &HashMap<DiskId, Disk>, id: DiskId, now: Instant) -> Disk {
    let is_current = |disk: &Disk| {
        let seconds = disk
            .throughput
            .rate()
            .map_or(0.0, |rate| REMEMBERED_UNITS * UNIT_LEN / rate);
        let seconds = seconds.clamp(REMEMBERED_SECONDS.0, REMEMBERED_SECONDS.1);
        disk.in_flight > 0
            || disk
                .advanced_at
                .is_some_and(|at| (now - at).as_secs_f64() < seconds)
    };
    disks
        .get(&id)
        .copied()
        .filter(is_current)
        .unwrap_or_default()
}

fn choose(disks: &HashMap<DiskId, Disk>, unit: &ReadUnit, now: Instant) -> Option<(DiskId, Disk)> {
    let all = Vec::from_iter(
        unit.replicas
            .iter()
            .map(|(id, is_local)| (*id, current(disks, *id, now), *is_local)),
    );
    let best = all
        .iter()
        .filter_map(|(_, disk, _)| disk.throughput.rate())
        .fold(0.0, f64::max);
    let has_capacity = |disk: &Disk, is_local: bool| {
        let capacity = match disk.throughput.rate() {
            None => UNIT_LEN,
            Some(rate) if rate * SLOW_FACTOR < best => 0.0,
            Some(rate) => (rate * QUEUE_SECONDS).max(UNIT_LEN),
        };
        (disk.in_flight as f64) < capacity * if is_local { LOCAL_FACTOR } else { 1.0 }
    };
    let continued = all.iter().find(|(_, disk, _)| {
        disk.run == unit.run() && disk.throughput.rate() >= Some(RUN_RATE_MIN)
    });
    let (id, disk, _) = continued.or_else(|| {
        all.iter()
            .find(|(_, disk, is_local)| has_capacity(disk, *is_local))
    })?;
    Some((*id, *disk))
}

impl State {
    /// Assigns the waiting units that `is_affected` selects, as far as their replicas have capacity.
    fn dispatch(&mut self, is_affected: impl Fn(Ticket, &ReadUnit) -> bool) {
        let now = Instant::now();
        for (ticket, entry) in &mut self.units {
            if entry.assigned.is_none()
                && is_affected(*ticket, &entry.unit)
                && let Some((id, mut disk)) = choose(&self.disks, &entry.unit, now)
            {
                if disk.in_flight == 0 {
                    disk.advanced_at = Some(now);
                }
                disk.in_flight += u64::from(entry.unit.len);
                disk.run = entry.unit.run();
                self.disks.insert(id, disk);
                entry.assigned = Some((id, disk.in_flight));
                entry.waiter.take().map(|waiter| waiter.send(id));
            }
        }
    }

    fn replicas(&self, ticket: Ticket) -> impl Iterator<Item = (DiskId, &Disk)> {
        let ids = self
            .units
            .get(&ticket)
            .into_iter()
            .flat_map(|entry| &entry.unit.replicas);
        ids.filter_map(|(id, _)| Some((*id, self.disks.get(id)?)))
    }
}

/// The long reads of one user.
#[derive(Default)]
pub struct ReadQueue(Mutex<State>);

impl ReadQueue {
    /// Waits until a replica has capacity for the unit. `None` if they are all stuck, or if the ticket is in use.
    pub async fn wait_for_disk(
        &self,
        ticket: Ticket,
        unit: ReadUnit,
    ) -> Option<(DiskId, DiskShare<'_>)> {
        let (waiter, mut assigned) = oneshot::channel();
        {
            let mut state = lock(&self.0);
            if unit.replicas.is_empty() || state.units.contains_key(&ticket) {
                return None;
            }
            state.units.insert(
                ticket,
                Entry {
                    unit,
                    assigned: None,
                    waiter: Some(waiter),
                },
            );
            state.dispatch(|other, _| other == ticket);
        }
        let share = DiskShare {
            load: self,
            ticket,
            is_done: false,
        };
        loop {
            if let Ok(disk) = timeout(STUCK_AFTER, &mut assigned).await {
                return Some((disk.ok()?, share));
            }
            let latest = lock(&self.0)
                .replicas(ticket)
                .filter_map(|(_, disk)| disk.advanced_at)
                .max();
            latest.filter(|at| at.elapsed() < STUCK_AFTER)?;
        }
    }
}

/// A unit's share of a disk. Dropping it admits the next unit.
pub struct DiskShare<'a> {
    load: &'a ReadQueue,
    ticket: Ticket,
    is_done: bool,
}

impl DiskShare<'_> {
    /// Records that the disk has delivered the unit.
    pub fn finish(mut self) {
        self.is_done = true;
    }

    /// Completes with another replica once that would have delivered the unit several times over.
    pub async fn overtaken(&self) -> DiskId {
        let began = Instant::now();
        loop {
            sleep(COMPARE_EVERY).await;
            if let Some(faster) = self.compare(began.elapsed()) {
                return faster;
            }
        }
    }

    fn compare(&self, took: Duration) -> Option<DiskId> {
        let mut state = lock(&self.load.0);
        let (own, queued) = state.units.get(&self.ticket)?.assigned?;
        let needed = SLOW_FACTOR * (queued as f64).max(UNIT_LEN) / took.as_secs_f64();
        // A replica that is stuck too shows that this client or its link is the cause.
        let is_stuck = |disk: &Disk| {
            disk.in_flight > 0 && disk.advanced_at.is_some_and(|at| at.elapsed() > took / 2)
        };
        let (faster, _) = state.replicas(self.ticket).find(|(id, disk)| {
            *id != own && disk.throughput.rate() > Some(needed) && !is_stuck(disk)
        })?;
        // On average it would have taken as long again.
        state.disks.get_mut(&own)?.throughput.add(queued, 2 * took);
        Some(faster)
    }
}

impl Drop for DiskShare<'_> {
    fn drop(&mut self) {
        let (state, now) = (&mut *lock(&self.load.0), Instant::now());
        if let Some(Entry {
            unit,
            assigned: Some((id, _)),
            ..
        }) = state.units.remove(&self.ticket)
            && let Some(disk) = state.disks.get_mut(&id)
        {
            disk.in_flight -= u64::from(unit.len);
            if self.is_done
                && let Some(since) = disk.advanced_at.replace(now)
            {
                disk.throughput.add(unit.len.into(), now - since);
            }
            state.dispatch(|_, unit| unit.replicas.iter().any(|(other, _)| *other == id));
        }
    }
}
