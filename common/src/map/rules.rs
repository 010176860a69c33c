//! The placement rules of a pool: which disks it uses, and how it spreads a group over them.
//!
//! [`Pool`] is a released format, so the rules are stored among its exceptions, under numbers that no placement group
//! has. Every server thus computes the same targets from the topology alone, and older clients ignore the entries. They
//! are written from feature level 3 on. A pool without them is placed as at the earlier levels.
//!
//! An entry's number consists of the big-endian bytes `ff ff`, a tag and a value.

use super::topology::{Disk, Pool, Server, Topology};
use crate::error::{Code, Error, Result};
use crate::ids::DiskId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

/// The lowest number of an entry.
const FIRST: u32 = 0xffff_0000;

// The tags. Only the first entry lists disks.
const DISKS: u8 = 0;
const PER_RACK: u8 = 1;
const PER_ZONE: u8 = 2;
const NO_CROWDING: u8 = 3;
const NEXT_MIN_MEMBERS: u8 = 4;
const CLOSED: u8 = 5;

/// The kind of failure domain over which a pool spreads each group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Domain {
    /// The dataservers with one `host` label.
    Host,
    /// The dataservers with one `rack` label.
    Rack,
    /// The dataservers with one `zone` label.
    Zone,
}

impl Domain {
    /// The name of the domain that a dataserver is in.
    pub fn label(self, server: &Server) -> &str {
        match self {
            Domain::Host => &server.host,
            Domain::Rack => &server.rack,
            Domain::Zone => &server.zone,
        }
    }
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Domain::Host => "host",
            Domain::Rack => "rack",
            Domain::Zone => "zone",
        })
    }
}

impl FromStr for Domain {
    type Err = Error;

    fn from_str(text: &str) -> Result<Domain> {
        let mut all = [Domain::Host, Domain::Rack, Domain::Zone].into_iter();
        all.find(|domain| domain.to_string() == text)
            .ok_or_else(|| Error::new(Code::Invalid, "expected host, rack or zone"))
    }
}

/// The rules of one pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules<'a> {
    /// The disks of its device class in ascending order, or `None` if it uses all disks.
    pub disks: Option<&'a [DiskId]>,
    /// The pool's kind of failure domain.
    pub domain: Domain,
    /// The most members of a group in one domain. They are on different hosts.
    pub per_domain: usize,
    /// Whether targets share a host if hosts run out. This ends once the pool has had a host for each replica.
    pub may_crowd: bool,
    /// A higher `min_members`, which takes effect when every group has that many members.
    pub next_min_members: Option<u8>,
    /// Whether the pool is being removed, and accepts no new chunks.
    pub is_closed: bool,
}

impl<'a> Rules<'a> {
    /// Decodes the rules of a pool.
    pub fn of(pool: &'a Pool) -> Rules<'a> {
        let mut rules = Rules {
            disks: None,
            domain: Domain::Host,
            per_domain: 1,
            may_crowd: pool.redundancy.scheme().is_none(),
            next_min_members: None,
            is_closed: false,
        };
        for (number, disks) in pool.exceptions.range(FIRST..) {
            let [_, _, tag, value] = number.to_be_bytes();
            match tag {
                DISKS => rules.disks = Some(disks.as_slice()),
                PER_RACK => (rules.domain, rules.per_domain) = (Domain::Rack, usize::from(value)),
                PER_ZONE => (rules.domain, rules.per_domain) = (Domain::Zone, usize::from(value)),
                NO_CROWDING => rules.may_crowd = false,
                NEXT_MIN_MEMBERS => rules.next_min_members = Some(value),
                CLOSED => rules.is_closed = true,
                // A client can be older than the cluster.
                _ => {}
            }
        }
        rules
    }

    /// A copy of `pool` that has these rules.
    pub fn applied_to(&self, pool: &Pool) -> Pool {
        let number = |tag: u8, value: u8| FIRST | u32::from_be_bytes([0, 0, tag, value]);
        let per = |domain: Domain| (self.domain == domain).then_some(self.per_domain as u8);
        let is_replicated = pool.redundancy.scheme().is_none();
        let mut pool = pool.clone();
        pool.exceptions.retain(|number, _| *number < FIRST);
        if let Some(disks) = self.disks {
            debug_assert!(disks.is_sorted());
            pool.exceptions.insert(number(DISKS, 0), disks.to_vec());
        }
        for (tag, value) in [
            (PER_RACK, per(Domain::Rack)),
            (PER_ZONE, per(Domain::Zone)),
            (NO_CROWDING, (is_replicated && !self.may_crowd).then_some(0)),
            (NEXT_MIN_MEMBERS, self.next_min_members),
            (CLOSED, self.is_closed.then_some(0)),
        ] {
            if let Some(value) = value {
                pool.exceptions.insert(number(tag, value), Vec::new());
            }
        }
        pool
    }

    /// Whether the pool may use a disk.
    pub fn allows(&self, disk: DiskId) -> bool {
        self.disks
            .is_none_or(|disks| disks.binary_search(&disk).is_ok())
    }

    /// Whether a disk of `server` can join members on the servers `others` without crowding.
    pub fn spreads<'s>(
        &self,
        others: impl IntoIterator<Item = &'s Server>,
        server: &Server,
    ) -> bool {
        let mut in_domain = 0;
        for other in others {
            if other.host == server.host {
                return false;
            }
            in_domain += usize::from(self.domain.label(other) == self.domain.label(server));
        }
        in_domain < self.per_domain
    }

    /// How many members of a group fit on the pool's `usable` disks without crowding.
    pub fn positions(&self, topology: &Topology, usable: impl Fn(DiskId, &Disk) -> bool) -> usize {
        let mut hosts: BTreeSet<&str> = BTreeSet::new();
        let mut domains: BTreeMap<&str, usize> = BTreeMap::new();
        for (id, disk) in &topology.disks {
            if let Some(server) = topology.servers.get(&disk.server)
                && self.allows(*id)
                && usable(*id, disk)
                && hosts.insert(&server.host)
            {
                *domains.entry(self.domain.label(server)).or_default() += 1;
            }
        }
        domains
            .into_values()
            .map(|hosts| hosts.min(self.per_domain))
            .sum()
    }
}

/// A copy of a pool with its rules, but without the targets of its groups, which can be large.
pub fn without_targets(pool: &Pool) -> Pool {
    let rules = pool.exceptions.range(FIRST..);
    Pool {
        name: pool.name.clone(),
        exceptions: rules
            .map(|(number, disks)| (*number, disks.clone()))
            .collect(),
        ..*pool
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::{FailureDomain, Redundancy};

    #[test]
    fn the_stored_form_is_pinned_and_leaves_the_targets_alone() {
        let pool = Pool {
            name: "main".into(),
            redundancy: Redundancy::Replicated {
                replicas: 3,
                min_members: 1,
            },
            failure_domain: FailureDomain::Host,
            pg_count: 8,
            chunk_len_max: 64 << 20,
            in_use: true,
            exceptions: [(7, vec![DiskId(1)])].into(),
        };
        for (domain, number) in [(Domain::Rack, 0xffff_0103), (Domain::Zone, 0xffff_0203)] {
            let rules = Rules {
                disks: Some(&[DiskId(2), DiskId(5)]),
                domain,
                per_domain: 3,
                may_crowd: false,
                next_min_members: Some(2),
                is_closed: true,
            };
            let stored = rules.applied_to(&pool);
            let numbers: Vec<u32> = stored.exceptions.keys().copied().collect();
            assert_eq!(
                numbers,
                [
                    7,
                    0xffff_0000,
                    number,
                    0xffff_0300,
                    0xffff_0402,
                    0xffff_0500
                ]
            );
            assert_eq!(Rules::of(&without_targets(&stored)), rules);
            assert_eq!(Rules::of(&pool).applied_to(&stored), pool);
        }
    }
}
