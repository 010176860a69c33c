//! Derives the overview page from what the leader, or a probe of the metaservers, has said. There is no IO here.

mod events;
mod hardware;
mod health;
#[cfg(test)]
mod tests;
mod work;

pub use events::{Event, Events};
pub use work::Progress;

use crate::unix_millis;
use hardware::{Capacity, Disk, Host, Rack, Server};
use health::Health;
use quarry_client::{Diagnosis, ProbeResult, Role};
use quarry_common::Error;
use quarry_common::ids::ServerId;
use quarry_common::map::ClusterMap;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::scrub::ScrubStatus;
use quarry_common::wire::meta::{MetaserverStatus, Status};
use serde::Serialize;
use serde_json::Value;
use std::sync::Arc;
use std::time::Instant;
use work::Work;

/// The keys of the summary that the overview has in another form, that grow with the number of disks, or that depend
/// on the viewer.
const LEFT_OUT: [&str; 8] = [
    "servers",
    "metaservers",
    "workers",
    "overload",
    "busiest_users",
    "orphans",
    "problems",
    "notices",
];

/// The status of a cluster.
pub struct Report {
    /// The output of `quarry status --json`, whose keys are a stable interface.
    pub summary: Value,
    /// The status from which it was derived. Both list servers and disks in the same order.
    pub status: Status,
    /// The Raft group from which it was derived, also in the same order.
    pub metaservers: Vec<MetaserverStatus>,
}

/// The replies of one poll.
pub struct Polled {
    pub report: Report,
    /// `None` if a [`Reporter`](crate::Reporter) made the report.
    pub health: Option<quarry_admin::health::Health>,
    pub map: Arc<ClusterMap>,
    /// `None` if the leader runs the first release.
    pub scrub: Option<ScrubStatus>,
}

/// The reply to `api/overview`. Without a leader, the fields from `status_at` on are the last known ones.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Overview {
    at: i64,
    health: Health,
    pub has_leader: bool,
    raft: Raft,
    status_at: Option<i64>,
    capacity: Option<Capacity>,
    racks: Vec<Rack>,
    work: Vec<Work>,
    status: Value,
}

#[derive(Clone, Debug, Default, Serialize)]
struct Raft {
    leader: Option<ServerId>,
    leads_for_ms: Option<u64>,
    members: Vec<Member>,
}

#[derive(Clone, Debug, Default, Serialize)]
struct Member {
    server: ServerId,
    address: String,
    role: &'static str,
    votes: bool,
    term: Option<u64>,
    applied: Option<u64>,
    /// The entries that the leader has applied and this member has not.
    lag: Option<u64>,
    version: Option<String>,
    error: Option<String>,
}

const NOT_RESPONDING: &str = "not responding";

impl Overview {
    /// The overview of a cluster whose leader has answered.
    pub fn of(polled: &Polled, progress: &mut Progress, (time, now): (Nanos, Instant)) -> Overview {
        let report = &polled.report;
        let summary = report.summary.as_object().into_iter().flatten();
        let kept = summary.filter(|(key, _)| !LEFT_OUT.contains(&key.as_str()));
        Overview {
            at: unix_millis(time),
            health: match &polled.health {
                Some(health) => Health::of(health, &report.status),
                None => Health::reported(report),
            },
            has_leader: true,
            raft: Raft::of(report),
            status_at: Some(unix_millis(time)),
            capacity: Some(Capacity::of(&report.status, &polled.map.topology)),
            racks: hardware::racks(report, &polled.map.topology),
            work: work::list(polled, progress, now),
            status: Value::Object(
                kept.map(|(key, value)| (key.clone(), value.clone()))
                    .collect(),
            ),
        }
    }

    /// The overview of a cluster in which no metaserver leads.
    pub fn without_leader(last: Option<&Overview>, diagnosis: &Diagnosis, time: Nanos) -> Overview {
        let raft = Raft {
            members: diagnosis.probe.0.iter().map(Member::probed).collect(),
            ..Raft::default()
        };
        let work = last.iter().flat_map(|last| last.work.clone());
        let work = work.map(|one| one.unless_stalled(Some("the cluster has no leader")));
        Overview {
            at: unix_millis(time),
            work: work.collect(),
            health: Health::without_leader(diagnosis),
            has_leader: false,
            raft,
            ..last.cloned().unwrap_or_default()
        }
    }

    /// The overview of a cluster whose leader does not give its status.
    pub fn after_error(last: Option<&Overview>, error: &Error, time: Nanos) -> Overview {
        Overview {
            at: unix_millis(time),
            health: Health::unknown(error),
            has_leader: true,
            ..last.cloned().unwrap_or_default()
        }
    }

    fn servers(&self) -> impl Iterator<Item = (&Host, &Server)> {
        let hosts = self.racks.iter().flat_map(|rack| &rack.hosts);
        hosts.flat_map(|host| host.servers.iter().map(move |server| (host, server)))
    }

    /// Every disk with its host.
    pub fn disks(&self) -> impl Iterator<Item = (&Host, &Disk)> {
        let servers = self.servers();
        servers.flat_map(|(host, server)| server.disks.iter().map(move |disk| (host, disk)))
    }
}

impl Raft {
    fn of(report: &Report) -> Raft {
        let applied_by = |one: &MetaserverStatus| one.standing.as_ref()?.applied;
        let leader = report.metaservers.iter().find(|one| one.leads);
        let newest = leader.and_then(applied_by);
        let member = |(at, one): (usize, &MetaserverStatus)| Member {
            server: one.id,
            address: one.address.clone(),
            role: match &one.standing {
                None => NOT_RESPONDING,
                Some(_) if one.leads => "leader",
                Some(progress) if progress.is_new || !one.votes => "catching up",
                Some(_) => "follower",
            },
            votes: one.votes,
            term: one.standing.as_ref().map(|progress| progress.term),
            applied: applied_by(one),
            lag: newest
                .zip(applied_by(one))
                .map(|(newest, own)| newest.saturating_sub(own)),
            version: text(&report.summary["metaservers"][at]["version"]),
            error: None,
        };
        Raft {
            leader: Some(report.status.leader),
            leads_for_ms: Some(report.status.leads_for_ms),
            members: report.metaservers.iter().enumerate().map(member).collect(),
        }
    }
}

impl Member {
    fn probed(result: &ProbeResult) -> Member {
        let error = match &result.says {
            Role::Nothing(error) => Some(error.text.clone()),
            Role::Leads | Role::Follows(_) => None,
        };
        Member {
            server: result.server,
            address: result.address.clone(),
            role: match &error {
                _ if result.is_removed => "removed",
                Some(_) => NOT_RESPONDING,
                None => "no leader",
            },
            votes: !result.is_removed,
            error,
            ..Member::default()
        }
    }
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Servers report the numbers, so a sum must not overflow.
fn total(numbers: impl Iterator<Item = u64>) -> u64 {
    numbers.fold(0, u64::saturating_add)
}
