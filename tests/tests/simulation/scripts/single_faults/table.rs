//! Every single fault of a cluster. Host N has dataserver N, and the first three hosts also have a metaserver.

use crate::cluster::Cluster;
use crate::scripts::{MINUTE, SECOND};
use quarry_simulator::Host;
use rustix::io::Errno;
use std::time::Duration;

const METASERVERS: usize = 3;
const DAY_MS: i64 = 86_400_000;

/// One end of a faulty link, or the owner of a faulty disk.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Part {
    Host(usize),
    Dataserver(usize),
    Metaserver(usize),
    Client,
    /// All dataservers and the client.
    DataPlane,
    Dataservers,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Link {
    Outbound,
    Inbound,
    BothWays,
    Lossy,
    Slow,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Disk {
    Refusing(Errno),
    Hung,
    Slow(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    Link(Part, Part, Link),
    Disk(Part, Disk),
    Clock(usize, i64),
}

/// The faults of a cluster, grouped by their kind.
pub fn kinds(hosts: usize) -> Vec<Vec<Fault>> {
    let each = |count, fault: &dyn Fn(usize) -> Fault| (1..=count).map(fault).collect();
    let pairs = |count, part: fn(usize) -> Part, link| {
        let of = move |one| (1..one).map(move |other| Fault::Link(part(one), part(other), link));
        (1..=count).flat_map(of).collect()
    };
    let mut all = Vec::new();
    for link in [
        Link::Outbound,
        Link::Inbound,
        Link::BothWays,
        Link::Lossy,
        Link::Slow,
    ] {
        all.push(pairs(hosts, Part::Host, link));
        all.push(pairs(hosts, Part::Dataserver, link));
        for other in [Part::Client, Part::DataPlane] {
            all.push(each(hosts, &|n| {
                Fault::Link(Part::Dataserver(n), other, link)
            }));
        }
    }
    all.push(pairs(METASERVERS, Part::Metaserver, Link::BothWays));
    all.push(each(METASERVERS, &|n| {
        Fault::Link(Part::Metaserver(n), Part::Dataservers, Link::BothWays)
    }));
    for disk in [
        Disk::Refusing(Errno::IO),
        Disk::Refusing(Errno::NOSPC),
        Disk::Hung,
        Disk::Slow(SECOND),
        Disk::Slow(8 * SECOND),
    ] {
        all.push(each(hosts, &|n| Fault::Disk(Part::Dataserver(n), disk)));
    }
    for disk in [Disk::Hung, Disk::Slow(SECOND)] {
        all.push(each(METASERVERS, &|n| {
            Fault::Disk(Part::Metaserver(n), disk)
        }));
    }
    for days in [2, -2] {
        all.push(each(hosts, &|n| Fault::Clock(n, days * DAY_MS)));
    }
    all
}

impl Part {
    fn hosts(self, cluster: &Cluster, client: Host) -> Vec<Host> {
        let both = |one: Part, other: Part| {
            [one.hosts(cluster, client), other.hosts(cluster, client)].concat()
        };
        match self {
            Part::Host(n) => both(Part::Dataserver(n), Part::Metaserver(n)),
            Part::Dataserver(n) => vec![cluster.dataservers()[n - 1].host],
            Part::Metaserver(n) => {
                Vec::from_iter(cluster.metaservers().get(n - 1).map(|server| server.host))
            }
            Part::Client => vec![client],
            Part::DataPlane => both(Part::Dataservers, Part::Client),
            Part::Dataservers => cluster
                .dataservers()
                .iter()
                .map(|server| server.host)
                .collect(),
        }
    }

    /// The words by which a message names it.
    fn names(self) -> Vec<String> {
        match self {
            Part::Host(n) => [Part::Dataserver(n).names(), Part::Metaserver(n).names()].concat(),
            Part::Dataserver(n) => vec![format!("dataserver {n}"), format!("data-{n}")],
            Part::Metaserver(n) => vec![format!("metaserver {n}")],
            Part::Client | Part::DataPlane | Part::Dataservers => Vec::new(),
        }
    }
}

impl Fault {
    /// Starts or ends the fault.
    pub fn set(self, cluster: &Cluster, client: Host, is_on: bool) {
        let hosts = |part: Part| part.hosts(cluster, client);
        match self {
            Fault::Link(one, other, link) => {
                let (loss, rate) = match link {
                    _ if !is_on => ([0.0; 2], None),
                    Link::Outbound => ([1.0, 0.0], None),
                    Link::Inbound => ([0.0, 1.0], None),
                    Link::BothWays => ([1.0; 2], None),
                    Link::Lossy => ([0.3; 2], None),
                    Link::Slow => ([0.0; 2], Some(125_000)),
                };
                for one in hosts(one) {
                    for other in hosts(other) {
                        one.degrade(other, loss[0], rate);
                        other.degrade(one, loss[1], rate);
                    }
                }
            }
            Fault::Disk(part, disk) => {
                let host = hosts(part)[0];
                match disk {
                    Disk::Refusing(errno) => {
                        host.set_write_error(is_on.then_some(errno.raw_os_error()))
                    }
                    _ if !is_on => host.set_sync_time(Duration::ZERO..=SECOND / 500),
                    Disk::Hung => host.set_sync_time(2 * MINUTE..=2 * MINUTE),
                    Disk::Slow(time) => host.set_sync_time(time..=time),
                }
            }
            Fault::Clock(n, millis) => {
                for host in hosts(Part::Host(n)) {
                    host.set_clock_offset(if is_on { millis } else { 0 });
                }
            }
        }
    }

    /// The verdict must have one of these words.
    pub fn names(self) -> Vec<String> {
        match self {
            Fault::Link(one, other, _) => [one.names(), other.names()].concat(),
            Fault::Disk(part, _) => part.names(),
            Fault::Clock(n, _) => Part::Host(n).names(),
        }
    }
}
