//! Model disks with their clients and their real budgets, in virtual time.
//!
//! A device serves one operation at a time, in the order of arrival, and each costs a seek. The network is not modelled.

use quarry_common::wire::meta::workers::{REPORT_EVERY, SharedUsage};
use quarry_dataserver::budget::DiskBudget;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

const BYTES_PER_MICROSECOND: u64 = 150;
const SEEK_MICROSECONDS: u64 = 8_000;

/// The bytes of one operation, for clients and for background work.
const OPERATION_LEN: u32 = 4 << 20;

/// The clients run alone for this long, so that the budgets know their load.
const WARM_UP: Duration = Duration::from_secs(6);

fn microseconds_for(len: u32) -> u64 {
    SEEK_MICROSECONDS + u64::from(len) / BYTES_PER_MICROSECOND
}

/// The hardware and its clients.
#[derive(Clone, Copy, Debug)]
pub struct Site {
    pub hosts: usize,
    pub disks_per_host: usize,
    /// Whether all disks are on one device and two cores. Otherwise each host has 16 cores.
    pub is_one_machine: bool,
    /// The percentage of the time for which each device's client uses it if nothing else does.
    pub load: u64,
    /// The first hosts have no clients.
    pub idle_hosts: usize,
}

impl Site {
    pub fn disks(self) -> usize {
        self.hosts * self.disks_per_host
    }
}

#[derive(Clone, Copy)]
enum Event {
    Report,
    Request {
        device: usize,
    },
    Reply {
        disk: usize,
    },
    Transfer {
        job: usize,
        disk: usize,
        left: u32,
        charged: u32,
    },
    Wake {
        job: usize,
    },
}

pub struct Disks {
    site: Site,
    pub budgets: Vec<DiskBudget>,
    pub random: StdRng,
    /// In microseconds.
    now: u64,
    /// When each device has finished its queue.
    free_at: Vec<u64>,
    /// The time of each event in the upper half, and its index in the lower.
    due: BinaryHeap<Reverse<u64>>,
    events: Vec<Event>,
    replies: u64,
}

impl Disks {
    pub fn new(site: Site) -> Disks {
        let devices = if site.is_one_machine { 1 } else { site.disks() };
        let mut disks = Disks {
            site,
            budgets: vec![DiskBudget::default(); site.disks()],
            random: StdRng::seed_from_u64(1),
            now: 0,
            free_at: vec![0; devices],
            due: BinaryHeap::new(),
            events: Vec::new(),
            replies: 0,
        };
        disks.schedule(0, Event::Report);
        for device in site.idle_hosts * site.disks_per_host..devices {
            disks.think(device);
        }
        disks.next_job(Duration::ZERO);
        disks.replies = 0;
        disks
    }

    pub fn now(&self) -> Duration {
        Duration::from_micros(self.now)
    }

    /// The clients' rate since the warm-up, as a fraction of their rate alone.
    pub fn client_ratio(&self) -> f64 {
        let clients = self.free_at.len() - self.site.idle_hosts * self.site.disks_per_host;
        let alone =
            (self.now() - WARM_UP).as_micros() as u64 * clients as u64 * self.site.load / 100;
        (self.replies * microseconds_for(OPERATION_LEN)) as f64 / alone as f64
    }

    /// Wakes a job after a delay.
    pub fn wake(&mut self, job: usize, delay: Duration) {
        self.schedule(self.now + delay.as_micros() as u64, Event::Wake { job });
    }

    /// Passes over `len` bytes `times` times, and then wakes the job.
    pub fn transfer(&mut self, job: usize, disk: usize, len: u32, times: u32) {
        let (now, left) = (self.now(), len * times);
        let charged = self.budgets[disk].begin_transfer(len, now);
        self.schedule(
            self.now,
            Event::Transfer {
                job,
                disk,
                left,
                charged,
            },
        );
    }

    /// Runs until a job wakes, or until `end` after the warm-up.
    pub fn next_job(&mut self, end: Duration) -> Option<usize> {
        let end = (WARM_UP + end).as_micros() as u64;
        while self.now < end {
            let Reverse(key) = self.due.pop()?;
            self.now = key >> 32;
            let now = self.now();
            match self.events[key as u32 as usize] {
                Event::Report => self.report(),
                Event::Request { device } => self.request(device),
                Event::Reply { disk } => {
                    self.replies += 1;
                    self.budgets[disk].end_request(now);
                    self.think(disk % self.free_at.len());
                }
                Event::Transfer {
                    job,
                    disk,
                    left: 0,
                    charged,
                } => {
                    self.budgets[disk].end_transfer(charged, now);
                    return Some(job);
                }
                Event::Transfer {
                    job,
                    disk,
                    left,
                    charged,
                } => {
                    let len = left.min(OPERATION_LEN);
                    let left = left - len;
                    self.operate(
                        disk,
                        len,
                        Event::Transfer {
                            job,
                            disk,
                            left,
                            charged,
                        },
                    );
                }
                Event::Wake { job } => return Some(job),
            }
        }
        None
    }

    fn schedule(&mut self, at: u64, event: Event) {
        self.due.push(Reverse(at << 32 | self.events.len() as u64));
        self.events.push(event);
    }

    fn operate(&mut self, disk: usize, len: u32, then: Event) {
        let device = disk % self.free_at.len();
        self.free_at[device] = self.free_at[device].max(self.now) + microseconds_for(len);
        self.schedule(self.free_at[device], then);
    }

    fn think(&mut self, device: usize) {
        match microseconds_for(OPERATION_LEN) * (100 - self.site.load) / self.site.load {
            0 => self.request(device),
            mean => {
                let at = self.now + self.random.random_range(0..=2 * mean);
                self.schedule(at, Event::Request { device });
            }
        }
    }

    fn request(&mut self, device: usize) {
        let disk = if self.site.is_one_machine {
            self.random.random_range(0..self.site.disks())
        } else {
            device
        };
        let now = self.now();
        self.budgets[disk].begin_request(now);
        self.operate(disk, OPERATION_LEN, Event::Reply { disk });
    }

    /// Sums the usage of each machine, as the leader does.
    fn report(&mut self) {
        let (site, now) = (self.site, self.now());
        let (disks, cores) =
            if site.is_one_machine { (site.disks(), 2) } else { (site.disks_per_host, 16) };
        for budgets in self.budgets.chunks_mut(disks) {
            let mut machine = SharedUsage::default();
            for budget in &mut *budgets {
                machine.include(budget.usage(0, now));
            }
            for budget in budgets {
                let device = if site.is_one_machine { machine } else { budget.usage(0, now) };
                budget.set_shared(device, machine, cores);
            }
        }
        self.schedule(self.now + REPORT_EVERY.as_micros() as u64, Event::Report);
    }
}
