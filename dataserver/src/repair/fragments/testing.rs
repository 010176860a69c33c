//! Cluster maps with an erasure pool, for unit tests.

use quarry_common::erasure::Scheme;
use quarry_common::ids::{DiskId, Epoch, OpenNumber, PoolId, ServerId};
use quarry_common::map::{
    ClusterMap, Disk, DiskState, EpochRange, FailureDomain, Holder, Member, MemberState, Pool,
    Redundancy, Row, Server,
};

pub const POOL: PoolId = PoolId(2);

/// A row at epoch 5, with one word per disk: `C`omplete, `F`illing or `H`older, and its number. Members fill since
/// that epoch, and holders left just before it.
pub fn row(disks: &str) -> Row {
    let epoch = Epoch(5);
    let mut row = Row {
        epoch,
        changed_at: epoch,
        ..Row::default()
    };
    for word in disks.split(' ') {
        let disk = DiskId(word[1..].parse().unwrap());
        let member = |state, since| Some(Member { disk, state, since });
        match &word[..1] {
            "C" => row.members.push(member(MemberState::Complete, Epoch(1))),
            "F" => row.members.push(member(MemberState::Filling, epoch)),
            _ => row.holders.push(Holder {
                disk,
                covers: vec![EpochRange {
                    first: Epoch::ZERO,
                    last: Epoch(4),
                }],
            }),
        }
    }
    row
}

/// Disks 1 to 9 on a host each, and a 2+2 pool with these rows, whose members are also their targets.
pub fn map(rows: &[&str]) -> ClusterMap {
    let mut map = ClusterMap {
        epoch: Epoch(5),
        ..ClusterMap::default()
    };
    for id in 1..=9 {
        let server = Server {
            address: String::new(),
            host: format!("h{id}"),
            rack: String::new(),
            zone: String::new(),
        };
        map.topology.servers.insert(ServerId(id), server);
        let disk = Disk {
            server: ServerId(id),
            path: String::new(),
            weight: 1,
            state: DiskState::In,
            open_number: OpenNumber(1),
        };
        map.topology.disks.insert(DiskId(id), disk);
    }
    let rows: Vec<Row> = rows.iter().copied().map(row).collect();
    let targets = rows.iter().map(|row| row.chain().collect());
    let pool = Pool {
        name: "cold".into(),
        redundancy: Redundancy::Erasure(Scheme::new(2, 2).unwrap()),
        failure_domain: FailureDomain::Host,
        pg_count: rows.len() as u32,
        chunk_len_max: 64 << 20,
        in_use: true,
        exceptions: (0..).zip(targets).collect(),
    };
    map.topology.pools.insert(POOL, pool);
    map.rows.insert(POOL, rows);
    map
}
