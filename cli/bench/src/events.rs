//! Counts the events that make an operation expensive: datagrams, context switches and syncs.
//!
//! The kernel counts them, so this works for servers of any release and needs no privileges.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::read_to_string;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The position of the number of flushes in a block device's `stat` file, which has it since Linux 5.5.
const FLUSHES_FIELD: usize = 15;

/// The sources of the counts.
pub struct EventCounters {
    pids: BTreeSet<u32>,
    /// The sysfs directories of the devices whose cache flushes count as syncs.
    devices: BTreeSet<PathBuf>,
}

/// The counters at one moment.
pub struct Reading {
    datagrams: Option<u64>,
    /// By thread, because a thread's count disappears when it ends.
    switches: BTreeMap<PathBuf, u64>,
    syncs: Option<u64>,
}

/// The events between two readings. `None` is a count that this machine does not provide.
#[derive(Clone, Copy, Debug)]
pub struct Events {
    /// UDP sends in this network namespace. A batch with segmentation offload is one.
    pub datagrams: Option<u64>,
    /// Voluntary and involuntary context switches of the measured processes.
    pub context_switches: Option<u64>,
    /// Cache flushes of the measured devices.
    pub syncs: Option<u64>,
}

impl EventCounters {
    /// Counts for these processes, and for the devices that hold these directories.
    pub fn new(pids: BTreeSet<u32>, directories: &[PathBuf]) -> EventCounters {
        let devices = directories.iter().filter_map(|dir| flushed_device(dir));
        EventCounters {
            pids,
            devices: devices.collect(),
        }
    }

    /// Explains the counts in a report.
    pub fn note() -> String {
        "datagrams: UDP sends on this machine; switches: context switches of the processes whose CPU time counts; \
         syncs: cache flushes of the devices under this machine's dataservers"
            .into()
    }

    /// Reads the counters.
    pub fn read(&self) -> Reading {
        let text = |path: &str| read_to_string(path).unwrap_or_default();
        let ipv6 = labelled(&text("/proc/net/snmp6"), "Udp6OutDatagrams");
        let flushes = self.devices.iter().filter_map(|device| {
            let stat = read_to_string(device.join("stat")).ok()?;
            stat.split_whitespace()
                .nth(FLUSHES_FIELD)?
                .parse::<u64>()
                .ok()
        });
        Reading {
            datagrams: ipv4_datagrams(&text("/proc/net/snmp")).map(|ipv4| ipv4 + ipv6.unwrap_or(0)),
            switches: self.pids.iter().flat_map(|pid| switches(*pid)).collect(),
            syncs: flushes.reduce(|sum, count| sum + count),
        }
    }
}

impl Reading {
    /// The events since an earlier reading, without those of threads that have ended since.
    pub fn since(&self, then: &Reading) -> Events {
        let difference = |now: Option<u64>, then: Option<u64>| now?.checked_sub(then?);
        let switches = self.switches.iter().map(|(thread, count)| {
            count.saturating_sub(then.switches.get(thread).copied().unwrap_or(0))
        });
        Events {
            datagrams: difference(self.datagrams, then.datagrams),
            context_switches: switches.reduce(|sum, count| sum + count),
            syncs: difference(self.syncs, then.syncs),
        }
    }
}

/// The number after the word `label`.
fn labelled(text: &str, label: &str) -> Option<u64> {
    let mut words = text.split_whitespace().skip_while(|word| *word != label);
    words.nth(1)?.parse().ok()
}

/// Parses /proc/net/snmp, which has a line of names and a line of values for each protocol.
fn ipv4_datagrams(snmp: &str) -> Option<u64> {
    let mut lines = snmp.lines().filter(|line| line.starts_with("Udp:"));
    let names = lines.next()?;
    let values = lines.next()?;
    let mut counters = names.split_whitespace().zip(values.split_whitespace());
    let (_, value) = counters.find(|(name, _)| *name == "OutDatagrams")?;
    value.parse().ok()
}

/// The context switches of each thread of a process.
fn switches(pid: u32) -> impl Iterator<Item = (PathBuf, u64)> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    threads.into_iter().flatten().filter_map(|thread| {
        let thread = thread.ok()?.path();
        let status = read_to_string(thread.join("status")).ok()?;
        let voluntary = labelled(&status, "voluntary_ctxt_switches:")?;
        let involuntary = labelled(&status, "nonvoluntary_ctxt_switches:")?;
        Some((thread, voluntary + involuntary))
    })
}

/// The sysfs directory of the device that holds `dir`, unless it has no volatile cache and so is never flushed.
fn flushed_device(dir: &Path) -> Option<PathBuf> {
    let number = std::fs::metadata(dir).ok()?.dev();
    let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
    let mut device = std::fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).ok()?;
    // Flushes are counted for the whole device only.
    if device.join("partition").exists() {
        device.pop();
    }
    // Device-mapper and RAID devices have no queue of requests. They pass flushes on without counting them.
    let counts = device.join("mq").exists();
    let cache = read_to_string(device.join("queue/write_cache")).ok()?;
    (counts && cache.trim() == "write back").then_some(device)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::UdpSocket;
    use std::time::Duration;

    #[test]
    fn datagrams_and_context_switches_are_counted() {
        let counters = EventCounters::new(BTreeSet::from([std::process::id()]), &[]);
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let before = counters.read();
        for _ in 0..10 {
            socket.send_to(b"x", socket.local_addr().unwrap()).unwrap();
            std::thread::sleep(Duration::from_millis(2));
        }
        let events = counters.read().since(&before);
        assert!(events.datagrams >= Some(10), "{events:?}");
        assert!(events.context_switches >= Some(1), "{events:?}");
        assert_eq!(events.syncs, None);
    }

    #[test]
    fn an_exited_thread_does_not_reduce_the_count() {
        let reading = |threads: &[(&str, u64)]| Reading {
            datagrams: None,
            switches: threads
                .iter()
                .map(|(thread, count)| (PathBuf::from(thread), *count))
                .collect(),
            syncs: None,
        };
        let before = reading(&[("stays", 10), ("ends", 1000)]);
        let events = reading(&[("stays", 15), ("starts", 2)]).since(&before);
        assert_eq!(events.context_switches, Some(7));
    }

    #[test]
    fn the_count_of_sent_datagrams_is_found_by_name() {
        let snmp = "Tcp: OutSegs\nTcp: 9\nUdp: InDatagrams NoPorts OutDatagrams\nUdp: 1 2 3\nUdpLite: OutDatagrams\n";
        assert_eq!(ipv4_datagrams(snmp), Some(3));
        assert_eq!(ipv4_datagrams(""), None);
    }
}
