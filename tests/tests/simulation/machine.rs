//! Tests of the simulator itself, on whose faults all other tests rely.

use crate::cluster::Machine;
use quarry_simulator::{Crash, Host, now, test};
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

const SECOND: Duration = Duration::from_secs(1);
const SECTOR: usize = 512;

/// Starts a host with a task, a blocking task and a thread. The function waits a second, and reports which have run.
fn busy_host(name: &str) -> (Host, impl Fn() -> [bool; 3]) {
    let (machine, counts) = (Machine::new(name), <[Arc<AtomicU64>; 3]>::default());
    let [task, blocking, thread] = counts.clone();
    let tick = |count: Arc<AtomicU64>| loop {
        sleep(SECOND / 10);
        count.fetch_add(1, Relaxed);
    };
    machine.spawn(async move {
        tokio::task::spawn_blocking(move || tick(blocking));
        std::thread::spawn(move || tick(thread));
        loop {
            tokio::time::sleep(SECOND / 10).await;
            task.fetch_add(1, Relaxed);
        }
    });
    // Faults strike between ticks.
    sleep(SECOND / 20);
    let running = move || {
        sleep(SECOND);
        counts.each_ref().map(|count| count.swap(0, Relaxed) > 0)
    };
    (machine.host, running)
}

#[test]
fn a_crash_ends_every_task_and_thread_of_its_host() {
    test(|| {
        for (name, crash) in [("killed", Crash::Kill), ("cut", Crash::PowerCut)] {
            let (host, running) = busy_host(name);
            assert_eq!(running(), [true; 3]);
            host.crash(crash);
            // A restart does not revive them.
            host.spawn(|| sleep(SECOND)).join().unwrap();
            assert_eq!(running(), [false; 3]);
        }
    });
}

#[test]
fn a_pause_stops_a_host_but_not_its_clock() {
    test(|| {
        let (host, running) = busy_host("paused");
        let clock = || host.spawn(Instant::now).join().unwrap();
        assert_eq!(running(), [true; 3]);
        let before = clock();
        host.pause(SECOND * 3 / 2);
        assert_eq!(running(), [false; 3]);
        assert!(clock() - before > SECOND);
        assert_eq!(running(), [true; 3]);
    });
}

/// Syncs eight sectors of ones, overwrites four with twos, creates another file, and crashes. Returns how many sectors
/// have twos, and whether the other file exists.
fn crash_while_writing(round: u32, crash: Crash) -> (usize, bool) {
    let host = Host::new(&format!("{crash:?}-{round}"), 0);
    let file = File::create(host.disk().join("synced")).unwrap();
    file.write_all_at(&[1; 8 * SECTOR], 0).unwrap();
    file.sync_data().unwrap();
    File::open(host.disk()).unwrap().sync_all().unwrap();
    file.write_all_at(&[2; 4 * SECTOR], 0).unwrap();
    fs::write(host.disk().join("unsynced"), "x").unwrap();
    host.crash(crash);
    // The former process cannot reach the disk.
    file.write_all_at(&[3; 8 * SECTOR], 0).unwrap();

    let bytes = fs::read(host.disk().join("synced")).unwrap();
    assert_eq!(bytes[4 * SECTOR..], [1; 4 * SECTOR]);
    let sectors_of = |byte: u8| {
        bytes
            .chunks(SECTOR)
            .filter(|sector| **sector == [byte; SECTOR])
            .count()
    };
    assert_eq!(sectors_of(1) + sectors_of(2), 8);
    (sectors_of(2), host.disk().join("unsynced").exists())
}

#[test]
fn a_power_cut_keeps_synced_data_and_can_lose_or_tear_the_rest() {
    test(|| {
        let outcomes = (0..200).map(|round| crash_while_writing(round, Crash::PowerCut));
        let (sectors, exists): (BTreeSet<_>, BTreeSet<_>) = outcomes.unzip();
        assert_eq!(sectors, BTreeSet::from([0, 1, 2, 3, 4]));
        assert_eq!(exists, BTreeSet::from([false, true]));
    });
}

#[test]
fn a_kill_keeps_unsynced_data() {
    test(|| {
        for round in 0..10 {
            assert_eq!(crash_while_writing(round, Crash::Kill), (4, true));
        }
    });
}

#[test]
fn the_clocks_of_std_and_rustix_are_simulated() {
    test(|| {
        let host = Host::new("fast", 500);
        let measuring = host.spawn(move || {
            let rustix = |id| Duration::try_from(clock_gettime(id)).unwrap();
            let start = Instant::now();
            let read = || {
                let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap();
                [
                    now(),
                    start.elapsed(),
                    rustix(ClockId::Monotonic),
                    rustix(ClockId::Boottime),
                    wall,
                    rustix(ClockId::Realtime),
                ]
            };
            let before = read();
            sleep(10_005 * SECOND + SECOND / 2);
            host.set_clock_offset(60_000);
            std::array::from_fn(|at| (read()[at] - before[at]).as_secs())
        });
        let seconds: [u64; 6] = measuring.join().unwrap();
        assert_eq!(seconds, [10_000, 10_005, 10_005, 10_005, 10_065, 10_065]);
    });
}

#[test]
fn the_timers_of_every_machine_follow_its_own_clock() {
    test(|| {
        for number in 0..16 {
            let (machine, start) = (Machine::new(&format!("host-{number}")), now());
            let sleeping = machine.spawn(async { tokio::time::sleep(SECOND * 3 / 2).await });
            crate::world::runtime().block_on(sleeping).unwrap();
            assert_eq!((now() - start).as_secs(), 1);
        }
    });
}
