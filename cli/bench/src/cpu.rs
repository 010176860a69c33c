//! Measures the CPU time of this process and of the cluster's servers on this machine.

use quarry_common::wire::meta::Status;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

/// Ticks per second in /proc/PID/stat. Linux reports 100 on every architecture (proc(5), USER_HZ).
const TICKS: f64 = 100.0;

/// The processes whose CPU time counts.
pub struct Processes {
    pids: BTreeSet<u32>,
    /// Whether every server of the cluster is among them.
    has_all_servers: bool,
}

/// An amount of CPU time.
#[derive(Clone, Copy, Debug)]
pub struct CpuTime {
    /// Seconds, summed over all cores.
    pub seconds: f64,
    /// Whether it covers the client and all servers.
    pub has_all_servers: bool,
}

impl Processes {
    /// Finds the current process and the processes that own the UDP ports of the cluster's servers.
    pub fn find(status: &Status) -> Processes {
        let metaservers = status.metaservers.iter().map(|(_, address)| address);
        let dataservers = status.servers.iter().map(|server| &server.address);
        let owners = owners();
        let mut pids = BTreeSet::from([std::process::id()]);
        let mut has_all_servers = true;
        for address in metaservers.chain(dataservers) {
            let port = local_port(address);
            match port.and_then(|port| owners.get(&port)) {
                Some(pid) => {
                    pids.insert(*pid);
                }
                None => has_all_servers = false,
            }
        }
        Processes {
            pids,
            has_all_servers,
        }
    }

    /// Selects only the current process.
    pub fn client_only() -> Processes {
        Processes {
            pids: BTreeSet::from([std::process::id()]),
            has_all_servers: false,
        }
    }

    /// The process ids.
    pub fn pids(&self) -> BTreeSet<u32> {
        self.pids.clone()
    }

    /// Describes which processes the CPU time covers.
    pub fn note(&self) -> String {
        if self.has_all_servers {
            format!(
                "CPU: the client and all servers, {} processes on this machine",
                self.pids.len()
            )
        } else {
            "CPU: the client, and only the servers that run on this machine as the same user".into()
        }
    }

    /// CPU time used so far.
    pub fn so_far(&self) -> CpuTime {
        CpuTime {
            seconds: self.pids.iter().map(|pid| seconds_of(*pid)).sum(),
            has_all_servers: self.has_all_servers,
        }
    }

    /// CPU time used since `then`.
    pub fn since(&self, then: CpuTime) -> CpuTime {
        let now = self.so_far();
        CpuTime {
            seconds: (now.seconds - then.seconds).max(0.0),
            has_all_servers: self.has_all_servers,
        }
    }
}

/// The user and system time of a process, or 0 if it has exited.
fn seconds_of(pid: u32) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The command's name, in parentheses, can contain any character.
    let fields = stat
        .rsplit_once(')')
        .map_or("", |(_, rest)| rest)
        .split_whitespace();
    let ticks = fields
        .skip(11)
        .take(2)
        .filter_map(|field| field.parse::<u64>().ok());
    ticks.sum::<u64>() as f64 / TICKS
}

/// The port of an address, if it is this machine's.
pub fn local_port(address: &str) -> Option<u16> {
    let here = |ip: IpAddr| ip.is_loopback() || UdpSocket::bind((ip, 0)).is_ok();
    let mut addresses = address.to_socket_addrs().ok()?;
    addresses
        .find(|address| here(address.ip()))
        .map(|address| address.port())
}

/// The process that owns each UDP port, among those that this user may inspect.
fn owners() -> BTreeMap<u16, u32> {
    let mut ports = BTreeMap::new();
    for table in ["/proc/net/udp", "/proc/net/udp6"] {
        let table = std::fs::read_to_string(table).unwrap_or_default();
        ports.extend(table.lines().skip(1).filter_map(port_and_socket));
    }
    let mut owners = BTreeMap::new();
    let Ok(processes) = std::fs::read_dir("/proc") else {
        return owners;
    };
    for process in processes.flatten() {
        let pid = process
            .file_name()
            .to_str()
            .and_then(|name| name.parse::<u32>().ok());
        let (Some(pid), Ok(open)) = (pid, std::fs::read_dir(process.path().join("fd"))) else {
            continue;
        };
        for file in open.flatten() {
            let link = std::fs::read_link(file.path()).unwrap_or_default();
            let socket = link.to_str().and_then(|link| {
                link.strip_prefix("socket:[")?
                    .strip_suffix(']')?
                    .parse::<u64>()
                    .ok()
            });
            if let Some(port) = socket.and_then(|socket| ports.get(&socket)) {
                owners.insert(*port, pid);
            }
        }
    }
    owners
}

/// The socket and its port, from a line of /proc/net/udp.
fn port_and_socket(line: &str) -> Option<(u64, u16)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let port = fields.get(1)?.rsplit_once(':')?.1;
    Some((
        fields.get(9)?.parse().ok()?,
        u16::from_str_radix(port, 16).ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owner_of_a_port_is_found() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        assert_eq!(owners().get(&port), Some(&std::process::id()));
        assert_eq!(local_port(&format!("127.0.0.1:{port}")), Some(port));
        // RFC 5737 reserves this address for documentation.
        assert_eq!(local_port("192.0.2.1:1"), None);
    }

    #[test]
    fn cpu_time_is_counted() {
        let used = || {
            let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
            time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
        };
        let before = seconds_of(std::process::id());
        let start = used();
        while used() - start < 0.1 {}
        // User and system time are each rounded down to a tick.
        let counted = seconds_of(std::process::id()) - before;
        assert!(counted > 0.1 - 3.0 / TICKS, "{counted} s");
    }
}
