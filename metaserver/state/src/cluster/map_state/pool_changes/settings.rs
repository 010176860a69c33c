//! Computes a pool with new settings, and checks that its groups can be placed. Pure.

use super::find;
use quarry_common::ids::{DiskId, PoolId};
use quarry_common::limits::REPLICAS_MAX;
use quarry_common::map::rules::{Domain, Rules};
use quarry_common::map::{Disk, DiskState, Pool, Redundancy, Topology};
use quarry_common::wire::meta::pools::{Classes, PoolSettings, check_class};
use quarry_common::{Code, Error, Result};

/// Raising the replicas raises `min_members` to this, as in a new cluster.
const DEFAULT_MIN_MEMBERS: u8 = 2;

/// Whether the settings ask more of the cluster. Others are accepted in any state, because they may be the way out of it.
pub fn adds_demands(pool: &Pool, settings: &PoolSettings) -> bool {
    settings
        .replicas
        .is_some_and(|replicas| usize::from(replicas) > pool.redundancy.members())
        || matches!(settings.class, Some(Some(_)))
        || matches!(settings.domain, Some(Domain::Rack | Domain::Zone))
}

/// The pool `id` with these settings.
///
/// # Errors
/// `NotFound`; `Invalid` for a bad value; `Configuration` if the cluster has too few failure domains.
pub fn with_settings(
    topology: &Topology,
    classes: &Classes,
    id: PoolId,
    settings: &PoolSettings,
) -> Result<Pool> {
    let pool = find(topology, id)?;
    let class = match &settings.class {
        Some(class) => class.as_deref(),
        None => classes.pools.get(&id).map(String::as_str),
    };
    class.map(check_class).transpose()?;
    let mut disks = class.map(|class| classes.disks_of(class));
    if let Some(disks) = &mut disks {
        disks.retain(|disk| topology.disks.contains_key(disk));
    }
    let old = Rules::of(pool);
    let (redundancy, next_min_members) = redundancy(pool, settings)?;
    let mut rules = Rules {
        disks: disks.as_deref(),
        next_min_members,
        ..old
    };
    if let Some(domain) = settings.domain {
        (rules.domain, rules.per_domain) = (domain, 1);
    }
    let members = redundancy.members();
    // A pool that never had a host for each replica needs no further hosts for a class.
    let is_no_worse = rules.may_crowd
        && rules.domain == Domain::Host
        && members <= pool.redundancy.members()
        && keeps_positions(topology, &old, &rules, members);
    if adds_demands(pool, settings) && !is_no_worse {
        let placed = per_domain(topology, &rules, redundancy, class).map_err(|cause| {
            let text = format!("cannot place pool '{}': {cause}", pool.name);
            Error::new(Code::Configuration, text)
        });
        (rules.per_domain, rules.may_crowd) = (placed?, false);
    }
    Ok(Pool {
        redundancy,
        ..rules.applied_to(pool)
    })
}

/// The new redundancy, and the `min_members` that follows later. Raising it at once would stop the writes to groups
/// that have not got their new members yet.
fn redundancy(pool: &Pool, settings: &PoolSettings) -> Result<(Redundancy, Option<u8>)> {
    let invalid = |text: String| Err(Error::new(Code::Invalid, text));
    let Redundancy::Replicated {
        replicas: before,
        min_members,
    } = pool.redundancy
    else {
        return match settings.replicas.or(settings.min_members) {
            None => Ok((pool.redundancy, None)),
            Some(_) => invalid(format!(
                "pool '{}' is erasure-coded and has no replicas: for another scheme, create another pool",
                pool.name
            )),
        };
    };
    let replicas = settings.replicas.unwrap_or(before);
    if !(1..=REPLICAS_MAX).contains(&usize::from(replicas)) {
        return invalid(format!(
            "invalid number of replicas {replicas}: expected 1 to {REPLICAS_MAX}"
        ));
    }
    let current = Rules::of(pool).next_min_members.unwrap_or(min_members);
    let wanted = settings.min_members.unwrap_or(if replicas > before {
        current.max(DEFAULT_MIN_MEMBERS)
    } else {
        current.min(replicas)
    });
    if !(1..=replicas).contains(&wanted) {
        return invalid(format!(
            "invalid minimum of {wanted} members: expected 1 to {replicas}, the number of replicas"
        ));
    }
    let redundancy = Redundancy::Replicated {
        replicas,
        min_members: min_members.min(wanted),
    };
    Ok((redundancy, (wanted > min_members).then_some(wanted)))
}

fn is_in(_: DiskId, disk: &Disk) -> bool {
    disk.state == DiskState::In
}

/// Whether the `new` rules leave a group of this many members as many disks and domains as the `old` ones.
pub(super) fn keeps_positions(
    topology: &Topology,
    old: &Rules<'_>,
    new: &Rules<'_>,
    members: usize,
) -> bool {
    let disks = |rules: &Rules<'_>| {
        let all = topology.disks.iter();
        all.filter(|(id, disk)| rules.allows(**id) && is_in(**id, disk))
            .count()
    };
    disks(new) >= disks(old).min(members)
        && new.positions(topology, is_in) >= old.positions(topology, is_in).min(members)
}

/// The lowest limit on the members in one domain with which a group fits, or why there is none. A domain may have one
/// replica, or as many fragments as the group can lose.
fn per_domain(
    topology: &Topology,
    rules: &Rules<'_>,
    redundancy: Redundancy,
    class: Option<&str>,
) -> Result<usize, String> {
    let domain = rules.domain;
    let members = redundancy.members();
    if let (Some(class), Some([])) = (class, rules.disks) {
        return Err(format!(
            "no disk has the class '{class}': set 'class' in the dataservers' configuration ('quarry disk list' \
             shows the classes)"
        ));
    }
    for (id, disk) in &topology.disks {
        let server = topology.servers.get(&disk.server);
        if rules.allows(*id)
            && is_in(*id, disk)
            && server.is_some_and(|server| domain.label(server).is_empty())
        {
            return Err(format!(
                "dataserver {} has no {domain} label: set '{domain}' in its configuration",
                disk.server
            ));
        }
    }
    let positions = |per_domain| {
        Rules {
            per_domain,
            ..*rules
        }
        .positions(topology, is_in)
    };
    let (most, parts) = match redundancy.scheme() {
        Some(scheme) if domain != Domain::Host => (scheme.parity(), "fragments"),
        Some(_) => (1, "fragments"),
        None => (1, "replicas"),
    };
    (1..=most).find(|limit| positions(*limit) >= members).ok_or_else(|| {
        let of_class = class.map_or(String::new(), |class| format!(" with disks of class '{class}'"));
        let found = positions(most);
        match most {
            1 => format!(
                "{members} {parts} need {members} {domain}s{of_class}, and the cluster has {found}: add {domain}s first"
            ),
            _ => format!(
                "{members} {parts} need {members} hosts{of_class}, at most {most} of them in one {domain}, and only \
                 {found} qualify: add hosts in other {domain}s first"
            ),
        }
    })
}
