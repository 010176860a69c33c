//! The scheduler, futexes and timeouts. A thread runs until it waits, or until it wakes another.

use super::network::Datagram;
use super::{Answer, Call, Kernel, Stop, errno};
use crate::disk::Sync;
use libc::{CLOCK_MONOTONIC, CLOCK_REALTIME, EAGAIN, ETIMEDOUT, FUTEX_CLOCK_REALTIME};
use libc::{FUTEX_WAIT, FUTEX_WAIT_BITSET, FUTEX_WAKE, FUTEX_WAKE_BITSET};
use rand::RngExt;
use std::collections::BTreeMap;

/// The time that each turn takes, so that a thread that polls the clock makes progress.
const TURN: u64 = 2_000;

/// Above every real thread id.
const FIRST_ID: usize = 1 << 23;

pub enum Event {
    Timeout(usize),
    /// The pause of this thread's host has ended.
    Resume(usize),
    Arrival(Datagram),
}

#[derive(Default)]
pub struct Thread {
    pub host: usize,
    pub boot: u32,
    pub host_of_child: Option<usize>,
    /// A background thread of RocksDB. Its time stands still, so it runs no periodic task for a crashed host.
    pub is_shared: bool,
    pub is_child_shared: bool,
    pub sync: Option<Sync>,
    stack: usize,
    /// The futex that announces its end.
    id_address: usize,
    is_waiting: bool,
    has_timed_out: bool,
    timeout: Option<(u64, u64)>,
    futex: Option<(usize, u64)>,
}

#[derive(Default)]
pub struct Threads {
    pub all: Vec<Thread>,
    pub current: usize,
    ready: Vec<usize>,
    /// Events are ordered by time and futexes by address, and then both by `sequence`.
    events: BTreeMap<(u64, u64), Event>,
    futexes: BTreeMap<(usize, u64), usize>,
    sequence: u64,
}

impl Threads {
    pub fn new() -> Threads {
        Threads {
            all: vec![Thread::default()],
            ..Threads::default()
        }
    }

    pub fn add_event(&mut self, at: u64, event: Event) -> (u64, u64) {
        self.sequence += 1;
        self.events.insert((at, self.sequence), event);
        (at, self.sequence)
    }

    pub fn wake(&mut self, index: usize) {
        let thread = &mut self.all[index];
        if std::mem::take(&mut thread.is_waiting) {
            thread
                .timeout
                .take()
                .and_then(|key| self.events.remove(&key));
            thread
                .futex
                .take()
                .and_then(|key| self.futexes.remove(&key));
            self.ready.push(index);
        }
    }

    fn wake_futex(&mut self, address: usize, limit: usize) -> usize {
        for count in 0..limit {
            match self.futexes.range((address, 0)..(address + 1, 0)).next() {
                Some((_, &index)) => self.wake(index),
                None => return count,
            }
        }
        limit
    }
}

impl Kernel {
    pub fn thread(&mut self) -> &mut Thread {
        &mut self.threads.all[self.threads.current]
    }

    pub(super) fn thread_id(&self) -> usize {
        FIRST_ID + self.threads.current
    }

    fn has_crashed(&self, index: usize) -> bool {
        let thread = &self.threads.all[index];
        thread.boot != self.hosts[thread.host].boot
    }

    /// Whether the caller's host has crashed. All hosts share the process's statics, so its threads still run until they
    /// have released their locks. They have no network, no timers, and only a discarded copy of the disk.
    pub fn is_dead(&self) -> bool {
        self.has_crashed(self.threads.current)
    }

    /// Chooses the next thread. Returns where the stack pointers of the current and the next one are kept.
    pub fn schedule(&mut self) -> (*mut usize, *const usize) {
        self.now += TURN;
        self.calls_in_turn = 0;
        let next = loop {
            self.run_events();
            let at = self.random.random_range(0..self.threads.ready.len());
            let index = self.threads.ready.swap_remove(at);
            match self.hosts[self.threads.all[index].host].paused_until {
                until if until > self.now => self.threads.add_event(until, Event::Resume(index)),
                _ => break index,
            };
        };
        self.note(&next.to_le_bytes());
        let previous = std::mem::replace(&mut self.threads.current, next);
        let all = self.threads.all.as_mut_ptr();
        // SAFETY: both are indexes of the table.
        unsafe {
            (
                &raw mut (*all.add(previous)).stack,
                &raw const (*all.add(next)).stack,
            )
        }
    }

    /// Handles the events that are due, and advances the time until a thread is ready.
    fn run_events(&mut self) {
        while let Some(first) = self.threads.events.first_entry() {
            if first.key().0 > self.now && !self.threads.ready.is_empty() {
                return;
            }
            self.now = self.now.max(first.key().0);
            match first.remove() {
                Event::Timeout(index) if self.has_crashed(index) => {}
                Event::Timeout(index) => {
                    let thread = &mut self.threads.all[index];
                    (thread.has_timed_out, thread.timeout) = (true, None);
                    self.threads.wake(index);
                }
                Event::Resume(index) => self.threads.ready.push(index),
                Event::Arrival(datagram) => self.deliver(datagram),
            }
        }
        if self.threads.ready.is_empty() {
            self.fail("deadlock: every thread waits without a timeout");
        }
    }

    /// Lets the caller wait, for at most `timeout` by its host's clock.
    pub(super) fn wait(&mut self, timeout: Option<u64>) -> Answer {
        let until = timeout.map(|timeout| self.now + self.host().true_duration(timeout));
        let key = until.map(|at| {
            self.threads
                .add_event(at, Event::Timeout(self.threads.current))
        });
        let thread = self.thread();
        (thread.is_waiting, thread.has_timed_out, thread.timeout) = (true, false, key);
        Err(Stop::Wait)
    }

    pub(super) fn sleep(&mut self, duration: u64) -> Answer {
        self.wait(Some(duration)).or(Err(Stop::WaitThen(0)))
    }

    /// Sometimes lets a thread that was just woken overtake the caller.
    pub(super) fn maybe_yield(&mut self, result: usize) -> Answer {
        if self.threads.ready.is_empty() || !self.random.random_ratio(1, 8) {
            return Ok(result);
        }
        self.threads.ready.push(self.threads.current);
        Err(Stop::WaitThen(result))
    }

    pub(super) fn futex(&mut self, call: &Call) -> Answer {
        let [address, flags, value, timeout, ..] = call.args;
        let start = match flags as i32 & libc::FUTEX_CMD_MASK {
            FUTEX_WAKE | FUTEX_WAKE_BITSET => {
                let count = self.threads.wake_futex(address, value as u32 as usize);
                return if count == 0 { Ok(0) } else { self.maybe_yield(count) };
            }
            FUTEX_WAIT => 0,
            FUTEX_WAIT_BITSET if flags as i32 & FUTEX_CLOCK_REALTIME != 0 => {
                self.clock(CLOCK_REALTIME)
            }
            FUTEX_WAIT_BITSET => self.clock(CLOCK_MONOTONIC),
            other => self.fail(&format!("futex operation {other} is not simulated")),
        };
        if call.has_waited {
            return if self.thread().has_timed_out { errno(ETIMEDOUT) } else { Ok(0) };
        }
        if call.read::<u32>(address) != value as u32 {
            return errno(EAGAIN);
        }
        self.threads.sequence += 1;
        let key = (address, self.threads.sequence);
        self.threads.futexes.insert(key, self.threads.current);
        self.thread().futex = Some(key);
        let has_timeout = timeout != 0 && !self.thread().is_shared;
        self.wait(has_timeout.then(|| call.nanos(timeout).saturating_sub(start)))
    }

    pub(super) fn start_thread(&mut self, call: &Call) -> Answer {
        let [flags, stack, id_for_parent, id_address, ..] = call.args;
        if flags as i32 & libc::CLONE_THREAD == 0 {
            return errno(libc::ENOSYS);
        }
        let is_shared = std::mem::take(&mut self.thread().is_child_shared);
        let (host, boot) = match self.thread().host_of_child.take() {
            _ if is_shared => (0, 0),
            Some(host) => (host, self.hosts[host].boot),
            None => (self.thread().host, self.thread().boot),
        };
        let index = self.threads.all.len();
        self.threads.all.push(Thread {
            host,
            boot,
            is_shared,
            stack,
            id_address,
            ..Thread::default()
        });
        self.threads.ready.push(index);
        call.write(id_for_parent, (FIRST_ID + index) as u32);
        Ok(FIRST_ID + index)
    }

    pub(super) fn end_thread(&mut self, call: &Call) -> Answer {
        let address = self.thread().id_address;
        call.write(address, 0u32);
        self.threads.wake_futex(address, usize::MAX);
        Err(Stop::Wait)
    }
}
