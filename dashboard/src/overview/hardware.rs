//! Capacity, and the tree of racks, hosts, dataservers and disks.

use super::{Report, items, text, total};
use quarry_client::Space;
use quarry_common::ids::{DiskId, ServerId};
use quarry_common::map::{DiskState, Topology};
use quarry_common::wire::capacity::Raw;
use quarry_common::wire::health::used;
use quarry_common::wire::meta::{DiskStatus, ServerStatus, Status};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// The first three are bytes on the disks that are neither down nor out.
#[derive(Clone, Debug, Serialize)]
pub struct Capacity {
    pub total: u64,
    pub used: u64,
    pub available: u64,
    /// The file data that still fits, as `df` shows it.
    pub writable: u64,
    pub replicas: usize,
    pub file_bytes: u64,
    pub files: u64,
    pub directories: u64,
    pub trash: u64,
}

#[derive(Clone, Debug, Serialize)]
pub struct Rack {
    pub zone: String,
    pub rack: String,
    pub total: u64,
    pub used: u64,
    pub hosts: Vec<Host>,
}

#[derive(Clone, Debug, Serialize)]
pub struct Host {
    pub host: String,
    pub total: u64,
    pub used: u64,
    pub servers: Vec<Server>,
}

#[derive(Clone, Debug, Serialize)]
pub struct Server {
    pub server: ServerId,
    pub address: String,
    pub state: String,
    pub heard_ms_ago: Option<u64>,
    pub version: Option<String>,
    pub maintenance: bool,
    pub disks: Vec<Disk>,
    #[serde(skip)]
    raw: Raw,
}

#[derive(Clone, Debug, Serialize)]
pub struct Disk {
    pub disk: DiskId,
    pub path: String,
    pub state: String,
    pub failed: Option<String>,
    pub total: u64,
    pub used: u64,
    pub chunks: u64,
    pub groups: u32,
    pub out_in_ms: Option<u64>,
}

impl Capacity {
    pub fn of(status: &Status, topology: &Topology) -> Capacity {
        let raw = Raw::of_cluster(status);
        let pool = status.pools.first();
        Capacity {
            total: raw.total,
            used: raw.used,
            available: raw.free,
            writable: Space::for_new_data(status, topology).free,
            replicas: pool.map_or(1, |(_, pool, _)| pool.redundancy.members()),
            file_bytes: status.bytes,
            files: status.files,
            directories: status.directories,
            trash: raw.trash,
        }
    }
}

/// Groups the dataservers by their failure domains, sorted by name.
pub fn racks(report: &Report, topology: &Topology) -> Vec<Rack> {
    let windows = items(&report.summary["maintenance"]);
    let mut tree: BTreeMap<(&str, &str), BTreeMap<&str, Vec<Server>>> = BTreeMap::new();
    for (at, status) in report.status.servers.iter().enumerate() {
        let known = topology.servers.get(&status.server);
        let place = known.map_or(("", ""), |known| (known.zone.as_str(), known.rack.as_str()));
        let maintenance = windows
            .iter()
            .any(|window| window["server"] == status.server.0);
        let host = tree
            .entry(place)
            .or_default()
            .entry(status.host.as_str())
            .or_default();
        host.push(server(status, &report.summary["servers"][at], maintenance));
    }
    let mut racks = Vec::new();
    for ((zone, rack), hosts) in tree {
        let hosts = hosts.into_iter().map(|(name, servers)| host(name, servers));
        let hosts: Vec<Host> = hosts.collect();
        racks.push(Rack {
            zone: zone.to_owned(),
            rack: rack.to_owned(),
            total: total(hosts.iter().map(|host| host.total)),
            used: total(hosts.iter().map(|host| host.used)),
            hosts,
        });
    }
    racks
}

fn host(name: &str, servers: Vec<Server>) -> Host {
    Host {
        host: name.to_owned(),
        total: total(servers.iter().map(|server| server.raw.total)),
        used: total(servers.iter().map(|server| server.raw.used)),
        servers,
    }
}

fn server(status: &ServerStatus, summary: &Value, maintenance: bool) -> Server {
    let disks = status.disks.iter().enumerate();
    Server {
        server: status.server,
        address: status.address.clone(),
        state: summary["state"].as_str().unwrap_or("unknown").to_owned(),
        heard_ms_ago: status.heard_ms_ago,
        version: text(&summary["version"]),
        maintenance,
        raw: Raw::of(&status.disks),
        disks: disks
            .map(|(at, one)| disk(one, &summary["disks"][at]))
            .collect(),
    }
}

fn disk(status: &DiskStatus, summary: &Value) -> Disk {
    let state = match summary["state"].as_str().unwrap_or("unknown") {
        "replaced" => "replaced",
        _ if status.report.failed.is_some() => "failed",
        "up" if status.state == DiskState::Draining => "draining",
        state => state,
    };
    Disk {
        disk: status.disk,
        path: status.report.path.clone(),
        state: state.to_owned(),
        failed: status.report.failed.clone(),
        total: status.report.total,
        used: used(status),
        chunks: status.report.chunks,
        groups: status.groups,
        out_in_ms: status.out_in_ms,
    }
}
