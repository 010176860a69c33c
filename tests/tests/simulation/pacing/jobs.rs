//! Moves and conversions as sequences of claims and transfers on the model disks, at the default paces.

use super::disks::{Disks, Site};
use quarry_common::ids::{DiskId, ServerId};
use quarry_common::limits::CHUNK_LEN_MAX;
use quarry_common::wire::meta::balance::MovePace;
use quarry_dataserver::repair::core::COPIES_MAX;
use quarry_metaserver::serve::conversion_queue::{BUSY_GROUPS_MAX, Popped, Queue, Slots, Waiting};
use quarry_metaserver_state::contents::policies::PoliciesRecord;
use rand::RngExt;
use rand::seq::index::sample;
use std::time::Duration;

/// The scheme is 6+3.
const MEMBERS: usize = 9;
const FRAGMENT_LEN: u32 = CHUNK_LEN_MAX / 6;

/// The time for encoding and checking a chunk.
const ENCODING: Duration = Duration::from_millis(150);

/// The result of a run.
pub struct Rates {
    pub terabytes_per_day: f64,
    pub client_ratio: f64,
}

fn rates(disks: &Disks, chunks: u32, time: Duration) -> Rates {
    Rates {
        terabytes_per_day: f64::from(chunks) * f64::from(CHUNK_LEN_MAX) / 1e12 * 86_400.0
            / time.as_secs_f64(),
        client_ratio: disks.client_ratio(),
    }
}

/// Fills the first `new_hosts`. Each of their disks copies one placement group, which has three sources.
pub fn fill(site: Site, new_hosts: usize, time: Duration) -> Rates {
    let (mut disks, pace) = (Disks::new(site), u8::from(MovePace::default()));
    let receivers = new_hosts * site.disks_per_host;
    let mut source = || disks.random.random_range(receivers..site.disks());
    let sources = Vec::from_iter((0..receivers).map(|_| [source(), source(), source()]));
    // The running transfers of each copy.
    let (mut transfers, mut chunks) = (vec![0_u32; receivers * COPIES_MAX], 0);
    for job in 0..transfers.len() {
        disks.wake(job, Duration::ZERO);
    }
    while let Some(job) = disks.next_job(time) {
        chunks += u32::from(transfers[job] == 1);
        transfers[job] = transfers[job].saturating_sub(1);
        if transfers[job] > 0 {
            continue;
        }
        let (own, now) = (job / COPIES_MAX, disks.now());
        let admitted = disks.budgets[own]
            .admit(CHUNK_LEN_MAX, pace, now)
            .and_then(|()| {
                let mut shortest = Duration::MAX;
                for source in sources[own] {
                    match disks.budgets[source].admit(CHUNK_LEN_MAX, pace, now) {
                        Ok(()) => return Ok(source),
                        Err(delay) => shortest = shortest.min(delay),
                    }
                }
                disks.budgets[own].cancel(CHUNK_LEN_MAX);
                Err(shortest)
            });
        match admitted {
            Ok(source) => {
                transfers[job] = 2;
                disks.transfer(job, source, CHUNK_LEN_MAX, 1);
                // The copy is read back.
                disks.transfer(job, own, CHUNK_LEN_MAX, 2);
            }
            Err(delay) => disks.wake(job, delay),
        }
    }
    rates(&disks, chunks, time)
}

/// The next step of a conversion.
#[derive(Clone, Copy)]
enum Step {
    Claim,
    Encode,
    Store,
    Verify,
    Commit,
    End,
}

struct Conversion {
    source: usize,
    members: Vec<usize>,
    /// The disks that have not admitted it yet.
    claims: Vec<(usize, u32)>,
    step: Step,
    /// The transfers or timers that the step waits for.
    pending: usize,
    slots: Option<Slots>,
}

struct Converter {
    site: Site,
    disks: Disks,
    queue: Queue<usize>,
    jobs: Vec<Conversion>,
    hung_host: Option<usize>,
    chunks: u32,
}

/// Converts an endless supply of chunks. No job that involves `hung_host` ever ends.
pub fn convert(site: Site, hung_host: Option<usize>, time: Duration) -> Rates {
    let mut queue = Queue::default();
    queue.set_disks(
        (0..site.disks() as u32)
            .map(|disk| (DiskId(disk), ServerId(disk / site.disks_per_host as u32))),
    );
    let mut converter = Converter {
        site,
        disks: Disks::new(site),
        queue,
        jobs: Vec::new(),
        hung_host,
        chunks: 0,
    };
    converter.start_jobs();
    while let Some(job) = converter.disks.next_job(time) {
        converter.advance(job);
    }
    rates(&converter.disks, converter.chunks, time)
}

impl Converter {
    fn random_group(&mut self) -> Vec<DiskId> {
        let (random, each) = (&mut self.disks.random, self.site.disks_per_host);
        let hosts = sample(random, self.site.hosts, MEMBERS).into_iter();
        hosts
            .map(|host| DiskId((host * each + random.random_range(0..each)) as u32))
            .collect()
    }

    fn start_jobs(&mut self) {
        let now = self.disks.now();
        loop {
            while self.queue.wants_more() {
                let job = self.disks.random.random_range(0..self.site.disks());
                let source = Some(DiskId(job as u32));
                self.queue.push(Waiting {
                    job,
                    source,
                    is_short: false,
                    size: 1,
                    since: now,
                });
            }
            let waiting = match self.queue.pop(now) {
                Some(Popped::Ready(waiting)) => waiting,
                Some(Popped::Deferred(_)) => continue,
                None => return,
            };
            let free = (0..BUSY_GROUPS_MAX)
                .find_map(|_| Some(self.random_group()).filter(|group| self.queue.fits(group)));
            let Some(group) = free else {
                return self.queue.put_back(waiting);
            };
            let (source, slots) = (waiting.job, Some(self.queue.start(&waiting, &group)));
            let members = Vec::from_iter(group.iter().map(|disk| disk.0 as usize));
            let mut claims = Vec::from_iter(members.iter().map(|disk| (*disk, 2 * FRAGMENT_LEN)));
            claims.push((source, CHUNK_LEN_MAX));
            if claims
                .iter()
                .all(|(disk, _)| Some(disk / self.site.disks_per_host) != self.hung_host)
            {
                self.disks.wake(self.jobs.len(), Duration::ZERO);
                self.jobs.push(Conversion {
                    source,
                    members,
                    claims,
                    step: Step::Claim,
                    pending: 1,
                    slots,
                });
            }
        }
    }

    fn advance(&mut self, id: usize) {
        let (job, disks) = (&mut self.jobs[id], &mut self.disks);
        job.pending -= 1;
        if job.pending > 0 {
            return;
        }
        (job.step, job.pending) = match job.step {
            Step::Claim => {
                let (pace, now, mut shortest) = (
                    PoliciesRecord::default().pace_percent,
                    disks.now(),
                    Duration::MAX,
                );
                job.claims.retain(|(disk, len)| {
                    let admitted = disks.budgets[*disk].admit(*len, pace, now);
                    admitted
                        .inspect_err(|delay| shortest = shortest.min(*delay))
                        .is_err()
                });
                if job.claims.is_empty() {
                    disks.transfer(id, job.source, CHUNK_LEN_MAX, 1);
                    (Step::Encode, 1)
                } else {
                    disks.wake(id, shortest);
                    (Step::Claim, 1)
                }
            }
            Step::Encode => {
                disks.wake(id, ENCODING);
                (Step::Store, 1)
            }
            Step::Store => {
                // Each member reads its fragment back.
                job.members
                    .iter()
                    .for_each(|disk| disks.transfer(id, *disk, FRAGMENT_LEN, 2));
                (Step::Verify, MEMBERS)
            }
            Step::Verify => {
                job.members
                    .iter()
                    .for_each(|disk| disks.transfer(id, *disk, FRAGMENT_LEN, 1));
                (Step::Commit, MEMBERS)
            }
            Step::Commit => {
                disks.wake(id, self.queue.commit_interval());
                (Step::End, 1)
            }
            Step::End => {
                self.chunks += 1;
                self.queue.finish(job.slots.take().unwrap());
                return self.start_jobs();
            }
        };
    }
}
