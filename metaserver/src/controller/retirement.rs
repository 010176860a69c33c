//! Decides whether disks can be taken out of service or a pool changed, and what the loss of disks would do. Pure.

mod departures;
mod progress;
mod space;
#[cfg(test)]
mod tests;

pub(crate) use progress::{Remaining, due_removal, share_of};

use super::counts::copies;
use quarry_common::ids::{DiskId, PgId, PoolId};
use quarry_common::map::rules::{Domain, Rules};
use quarry_common::map::{ClusterMap, Disk, DiskState, Pool, Row, Topology};
use quarry_common::wire::meta::retirement::Impact;
use quarry_common::wire::meta::{DiskStatus, Liveness, ServerStatus};
use quarry_common::{Code, Error, Result};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

/// The estimated bytes of a placement group.
pub(crate) type Sizes<'a> = &'a dyn Fn(PoolId, PgId) -> u64;

/// A placement group of a pool that holds data.
#[derive(Clone, Copy)]
struct Group<'a> {
    id: (PoolId, PgId),
    pool: &'a Pool,
    row: &'a Row,
}

impl Group<'_> {
    /// The disks of the group's members and holders.
    fn disks(&self) -> impl Iterator<Item = DiskId> {
        let holders = self.row.holders.iter().map(|holder| holder.disk);
        self.row.chain().chain(holders)
    }

    fn copies(&self, up: impl Fn(DiskId) -> bool) -> usize {
        copies(self.pool.redundancy, self.row, up)
    }

    fn uses(&self, disks: &BTreeSet<DiskId>) -> bool {
        self.disks().any(|disk| disks.contains(&disk))
    }
}

/// The cluster map together with the leader's status of each disk.
pub(crate) struct Outlook<'a> {
    map: &'a ClusterMap,
    disks: BTreeMap<DiskId, DiskStatus>,
    /// The replicas that each disk knows to be bad or missing, if it has reported that lately.
    bad: BTreeMap<DiskId, u64>,
    memo: Memo,
}

/// The results that all drains share, each computed when it is first needed.
#[derive(Default)]
struct Memo {
    departures: OnceCell<departures::Departures>,
    /// Whether all groups are readable.
    readable: OnceCell<Result<()>>,
    /// Whether the disks that are in and up have enough failure domains for every pool.
    has_hosts: OnceCell<bool>,
    /// Whether the data of all drains fits: within the limit for moves, and within that for rebuilds.
    fits: [OnceCell<Result<()>>; 2],
}

impl<'a> Outlook<'a> {
    /// Combines a map with the status of its dataservers and their counts of bad replicas.
    pub(crate) fn new(
        map: &'a ClusterMap,
        servers: Vec<ServerStatus>,
        bad: BTreeMap<DiskId, u64>,
    ) -> Outlook<'a> {
        let disks = servers.into_iter().flat_map(|server| server.disks);
        Outlook {
            map,
            disks: disks.map(|disk| (disk.disk, disk)).collect(),
            bad,
            memo: Memo::default(),
        }
    }

    /// The groups of all pools, in use or not.
    fn all_groups(&self) -> impl Iterator<Item = Group<'a>> + use<'a> {
        let map = self.map;
        map.topology.pools.iter().flat_map(move |(id, pool)| {
            let rows = map.rows.get(id).into_iter().flatten();
            (0..).zip(rows).map(move |(pg, row)| Group {
                id: (*id, PgId(pg)),
                pool,
                row,
            })
        })
    }

    /// The groups that may hold data.
    fn groups(&self) -> impl Iterator<Item = Group<'a>> + use<'a> {
        self.all_groups().filter(|group| group.pool.in_use)
    }

    /// Whether a disk serves reads, as far as the leader knows.
    pub(crate) fn is_up(&self, disk: DiskId) -> bool {
        let status = self.disks.get(&disk);
        status.is_some_and(|disk| disk.serves != Liveness::Down || disk.returns_in_ms.is_some())
    }

    /// Whether a disk is up and reports that it has no chunks.
    pub(crate) fn is_empty(&self, disk: DiskId) -> bool {
        let status = self.disks.get(&disk);
        status.is_some_and(|disk| disk.serves == Liveness::Up && disk.report.chunks == 0)
    }

    /// Checks that the leader knows of every disk whether it is up, which takes a new leader a few seconds.
    ///
    /// # Errors
    /// `Overloaded`, so that the client sends the request again.
    pub(crate) fn check_heard(&self) -> Result<()> {
        let mut disks = self.disks.values();
        match disks.find(|disk| disk.serves == Liveness::Unknown) {
            None => Ok(()),
            Some(disk) => {
                let text = format!("the leader has not heard from disk {} yet", disk.disk);
                Err(Error::new(Code::Overloaded, text))
            }
        }
    }

    /// Checks that the data of `leaving` can move to the other disks.
    ///
    /// # Errors
    /// `Busy` if some of it cannot be read or too few hosts would remain; `ClusterFull`.
    pub(crate) fn check_drain(&self, leaving: &BTreeSet<DiskId>, sizes: Sizes<'_>) -> Result<()> {
        self.check_readable(self.groups().filter(|group| group.uses(leaving)))?;
        self.check_hosts_without(leaving)?;
        let is_rebuild = !leaving.iter().any(|disk| self.is_up(*disk));
        self.place(self.groups(), leaving, sizes, is_rebuild)
            .check()
    }

    /// Checks that the data of a pool, which has new settings in this map, can be copied to where they put it.
    ///
    /// # Errors
    /// `Busy` if disks that this needs are down; `ClusterFull`; those of [`Outlook::check_heard`].
    pub(crate) fn check_pool(&self, id: PoolId, sizes: Sizes<'_>) -> Result<()> {
        self.check_heard()?;
        self.check_readable(self.groups().filter(|group| group.id.0 == id))?;
        let none = BTreeSet::new();
        check_hosts_of(&self.map.topology, self.map.pool(id)?, &none, &|disk| {
            self.is_up(disk)
        })?;
        self.place(self.groups(), &none, sizes, false).check()
    }

    /// Checks that disks which may still have chunks can be given up: the others have everything, on enough hosts.
    ///
    /// # Errors
    /// `Busy`.
    pub(crate) fn check_dispensable(&self, leaving: &BTreeSet<DiskId>) -> Result<()> {
        self.memo
            .readable
            .get_or_init(|| self.check_readable(self.groups()))
            .clone()?;
        let mut others = self.disks.values().filter(|disk| self.is_up(disk.disk));
        if let Some(disk) =
            others.find(|disk| disk.report.lost > 0 && !leaving.contains(&disk.disk))
        {
            let text = format!(
                "disk {} is missing {} chunks that it found on no disk that is up: start any disk that may have \
                 them, or delete the files that 'quarry fsck' lists as lost",
                disk.disk, disk.report.lost
            );
            return Err(Error::new(Code::Busy, text));
        }
        self.check_hosts_without(leaving)
    }

    /// Applies [`check_hosts`] to the disks that are up.
    fn check_hosts_without(&self, leaving: &BTreeSet<DiskId>) -> Result<()> {
        let topology = &self.map.topology;
        let has_hosts = || {
            let usable = |id, disk: &Disk| disk.state == DiskState::In && self.is_up(id);
            let mut pools = topology.pools.values();
            pools.all(|pool| {
                Rules::of(pool).positions(topology, usable) >= pool.redundancy.members()
            })
        };
        let mut disks = leaving.iter().filter_map(|disk| topology.disks.get(disk));
        if disks.all(|disk| disk.state != DiskState::In)
            && *self.memo.has_hosts.get_or_init(has_hosts)
        {
            return Ok(());
        }
        check_hosts(topology, leaving, &|disk| self.is_up(disk))
    }

    fn check_readable(&self, groups: impl Iterator<Item = Group<'a>>) -> Result<()> {
        let unreadable = groups.filter(|group| group.copies(|disk| self.is_up(disk)) == 0);
        match unreadable.count() {
            0 => Ok(()),
            count => {
                let text = format!(
                    "{count} placement groups have data whose only replicas are on disks that are down: start those \
                     disks ('quarry disk list' shows them)"
                );
                Err(Error::new(Code::Busy, text))
            }
        }
    }

    /// Checks that reads and writes go on while `pausing` are down, in addition to those in `excused`, which may go
    /// down at any time.
    ///
    /// # Errors
    /// `Busy`.
    pub(crate) fn check_outage(
        &self,
        pausing: &BTreeSet<DiskId>,
        excused: &BTreeSet<DiskId>,
    ) -> Result<()> {
        let before = |disk: DiskId| self.is_up(disk) && !excused.contains(&disk);
        let after = |disk: DiskId| before(disk) && !pausing.contains(&disk);
        let affected = self.groups().filter(|group| group.uses(pausing));
        let unreadable =
            affected.filter(|group| group.copies(after) == 0 && group.copies(before) > 0);
        let text = match unreadable.count() {
            0 if self.is_writable(after) || !self.is_writable(before) => return Ok(()),
            0 => "too few disks would remain to accept writes".to_owned(),
            count => format!("{count} placement groups would have data with no replica that is up"),
        };
        Err(Error::new(Code::Busy, text))
    }

    fn is_writable(&self, up: impl Fn(DiskId) -> bool) -> bool {
        let topology = &self.map.topology;
        let disks = topology.disks.iter();
        let usable = disks.filter(|(id, disk)| disk.state != DiskState::Out && up(**id));
        let pools = topology.pools.values();
        let mut replicated = pools.filter(|pool| pool.redundancy.scheme().is_none());
        replicated.all(|pool| {
            let rules = Rules::of(pool);
            let own = usable.clone().filter(|(id, _)| rules.allows(**id));
            let needed = pool.redundancy.min_members();
            own.take(needed).count() == needed
        })
    }

    /// Computes the effect of losing `failing` now.
    pub(crate) fn impact(&self, failing: &BTreeSet<DiskId>, sizes: Sizes<'_>) -> Impact {
        let up = |disk: DiskId| self.is_up(disk) && !failing.contains(&disk);
        let mut groups: BTreeMap<PoolId, Vec<u8>> = BTreeMap::new();
        for group in self.groups() {
            let left = group.uses(failing).then(|| group.copies(up));
            groups.entry(group.id.0).or_default().push(match left {
                Some(0) => Impact::UNAVAILABLE,
                Some(left) if left < group.pool.redundancy.copies() => Impact::DEGRADED,
                Some(_) | None => 0,
            });
        }
        let placed = self.place(self.groups(), failing, sizes, true);
        let fits = check_hosts(&self.map.topology, failing, &up).and_then(|()| placed.check());
        Impact {
            disks: failing.iter().copied().collect(),
            groups: groups.into_iter().collect(),
            writable: self.is_writable(up),
            rebuild_bytes: placed.needed,
            available_bytes: placed.available,
            obstacle: fits.err().map(|error| error.text),
        }
    }
}

/// Checks that the disks that are in and `up` can hold every group without `leaving`, in as many failure domains as
/// before.
///
/// # Errors
/// `Busy`.
pub(crate) fn check_hosts(
    topology: &Topology,
    leaving: &BTreeSet<DiskId>,
    up: &dyn Fn(DiskId) -> bool,
) -> Result<()> {
    let mut pools = topology.pools.values();
    pools.try_for_each(|pool| check_hosts_of(topology, pool, leaving, up))
}

fn check_hosts_of(
    topology: &Topology,
    pool: &Pool,
    leaving: &BTreeSet<DiskId>,
    up: &dyn Fn(DiskId) -> bool,
) -> Result<()> {
    let rules = Rules::of(pool);
    let members = pool.redundancy.members();
    let own = || topology.disks.iter().filter(|(id, _)| rules.allows(**id));
    // The departure of another class's disks does not concern this pool.
    if !leaving.is_empty() && !leaving.iter().any(|disk| rules.allows(*disk)) {
        return Ok(());
    }
    let before = |id: DiskId, disk: &Disk| disk.state == DiskState::In || leaving.contains(&id);
    let stays = |id: DiskId, disk: &Disk| disk.state == DiskState::In && !leaving.contains(&id);
    let after = |id: DiskId, disk: &Disk| stays(id, disk) && up(id);
    let disks = |counts: &dyn Fn(DiskId, &Disk) -> bool| {
        own().filter(|(id, disk)| counts(**id, disk)).count()
    };
    let (unit, mut condition) = match rules.per_domain {
        1 => (rules.domain, String::new()),
        most => (
            Domain::Host,
            format!(", counting at most {most} in each {}", rules.domain),
        ),
    };
    if rules.disks.is_some() {
        condition.insert_str(0, " in its device class");
    }
    for (what, before, after) in [
        (
            unit.to_string(),
            rules.positions(topology, before),
            rules.positions(topology, after),
        ),
        ("disk".to_owned(), disks(&before), disks(&after)),
    ] {
        // Replicas can share a host or leave a position empty, but fragments cannot.
        let (needed, parts) = match pool.redundancy.scheme() {
            Some(_) => (members, "fragments"),
            None => (members.min(before), "replicas"),
        };
        if after < needed {
            let remedy = match own().find(|(id, disk)| stays(**id, disk) && !up(**id)) {
                Some((disk, _)) => format!("start disk {disk}, which is down, or add a {what}"),
                None => format!("add a {what} first"),
            };
            let text = format!(
                "only {after} {what}{} would remain for the {members} {parts} of pool '{}'{condition}: {remedy}",
                if after == 1 { "" } else { "s" },
                pool.name
            );
            return Err(Error::new(Code::Busy, text));
        }
    }
    Ok(())
}
