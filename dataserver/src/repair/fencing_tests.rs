//! Histories from the data plane model that involve a repair source. When a listing announces a new
//! epoch, a hop that is about to acknowledge a write must see that epoch too.

use super::core::{Action, Core};
use super::list;
use crate::disk::{Disk, DiskIdentity, DiskOptions};
use crate::node::Node;
use crate::node::caller::Caller;
use crate::node::disks::Disks;
use crate::node::membership::{Membership, boot_time};
use crate::pipeline::core::{Action as HopAction, Core as Hop, HopPosition, SyncPoint};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::identity::{Authority, PeerName, SERVER_VALID};
use quarry_common::ids::{ChunkId, ClusterId, DiskId, Epoch, KeyNumber, PgId, PoolId, ServerId};
use quarry_common::map::{
    ClusterMap, EpochRange, FailureDomain, Holder, Member, MemberState, Pool, Redundancy, Row,
};
use quarry_common::net::Dial;
use quarry_common::net::Endpoint;
use quarry_common::token::Key;
use quarry_common::token::receipt::Durable;
use quarry_common::wire::data::frame::Head;
use quarry_common::wire::data::{DataReply, ListChunks, ReplicaState, WriteReply};
use quarry_common::wire::meta::admin::Keys;
use quarry_common::{Code, Kind, Result};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

const CLUSTER: ClusterId = ClusterId(*b"a test's cluster");
const POOL: PoolId = PoolId(1);
const PG: PgId = PgId(0);
const X0: ChunkId = ChunkId(0);

fn key() -> Key {
    Key {
        number: KeyNumber(1),
        secret: [1; 32],
    }
}

/// The map of an epoch, with complete members and optionally one that starts its backfill in this epoch.
fn map(epoch: u64, complete: &[u32], filling: Option<u32>, holder: Option<u32>) -> ClusterMap {
    let epoch = Epoch(epoch);
    let mut map = ClusterMap {
        epoch,
        ..ClusterMap::default()
    };
    let pool = Pool {
        name: "p".into(),
        redundancy: Redundancy::Replicated {
            replicas: 3,
            min_members: 1,
        },
        failure_domain: FailureDomain::Host,
        pg_count: 1,
        chunk_len_max: 64 << 20,
        in_use: true,
        exceptions: BTreeMap::from([(0, filling.map(DiskId).into_iter().collect())]),
    };
    map.topology.pools.insert(POOL, pool);
    for disk in 0..4 {
        let found = quarry_common::map::Disk {
            server: ServerId(disk),
            path: String::new(),
            weight: 1,
            state: quarry_common::map::DiskState::In,
            open_number: quarry_common::ids::OpenNumber(1),
        };
        map.topology.disks.insert(DiskId(disk), found);
        let server = quarry_common::map::Server {
            address: String::new(),
            host: format!("h{disk}"),
            rack: String::new(),
            zone: String::new(),
        };
        map.topology.servers.insert(ServerId(disk), server);
    }
    let member = |disk, state, since| {
        Some(Member {
            disk: DiskId(disk),
            state,
            since,
        })
    };
    let complete = complete.iter();
    let complete = complete.map(|disk| member(*disk, MemberState::Complete, Epoch(1)));
    let filling = filling.map(|disk| member(disk, MemberState::Filling, epoch));
    let row = Row {
        epoch,
        changed_at: epoch,
        members: complete.chain(filling).collect(),
        holders: holder
            .map(|disk| Holder {
                disk: DiskId(disk),
                covers: vec![EpochRange {
                    first: Epoch(0),
                    last: Epoch(epoch.0 - 1),
                }],
            })
            .into_iter()
            .collect(),
    };
    map.rows.insert(POOL, vec![row]);
    map
}

/// A dataserver with one disk, without its loops.
struct Source {
    node: Node,
    disk: DiskId,
    _dir: tempfile::TempDir,
}

impl Source {
    /// Starts without a map or a lease, as before the first heartbeat.
    fn start(disk: u32) -> Source {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskId(disk);
        let identity = DiskIdentity {
            cluster: CLUSTER,
            disk,
        };
        Disk::format(dir.path(), identity).unwrap();
        let options = DiskOptions {
            free_percent: 0,
            ..DiskOptions::default()
        };
        let open = Disk::open(dir.path(), CLUSTER, options).unwrap();
        let authority = Authority::create(CLUSTER, SystemTime::now()).unwrap();
        let name = PeerName::dataserver(CLUSTER, ServerId(disk.0));
        let issued = authority.issue(&name, SERVER_VALID, SystemTime::now());
        let dial = Dial::new(Endpoint::client(Arc::new(issued.unwrap())).unwrap());
        let disks = Disks::new(vec![open], Vec::new());
        Source {
            node: Node::new(CLUSTER, Membership::new(Keys::default()), disks, dial, None),
            disk,
            _dir: dir,
        }
    }

    /// Delivers a map as a heartbeat reply would.
    fn heartbeat(&self, map: ClusterMap) {
        let keys = Keys {
            capability: Vec::new(),
            receipt: Some(key()),
        };
        self.node.membership.take_over(Some(map), keys, boot_time());
    }

    async fn list(&self, epoch: u64) -> Result<DataReply> {
        let wanted = ListChunks {
            disk: self.disk,
            pool: POOL,
            groups: vec![(PG, Epoch(epoch))],
            from: None,
        };
        let lister = Caller::Dataserver([0; 32], ServerId(3));
        list::answer(&self.node, lister, wanted).await
    }

    /// The length of x0 in a listing for `epoch`; 0 if it is not listed.
    async fn listed(&self, epoch: u64) -> u32 {
        match self.list(epoch).await.unwrap() {
            DataReply::Listed { chunks, .. } => {
                assert!(chunks.len() <= 1);
                chunks.first().map_or(0, |(_, listed)| {
                    assert_ne!(listed.info.state, ReplicaState::SetAside);
                    listed.info.len
                })
            }
            other => panic!("{other:?}"),
        }
    }
}

/// A hop that writes x0 in epoch 1 with the downstream members `after`. It has received one byte and a flush.
fn received(disk: u32, after: &[u32]) -> (Hop, SyncPoint) {
    let mut hop = Hop::new(HopPosition {
        pool: POOL,
        chunk: X0,
        epoch: Epoch(1),
        disk: DiskId(disk),
        after: after.iter().copied().map(DiskId).collect(),
        capacity: 1 << 20,
    });
    let crc = Crc::of(b"x");
    hop.handle_head(Head::Data { offset: 0, len: 1 });
    hop.handle_data(&[crc]);
    hop.handle_head(Head::Flush { len: 1, crc });
    let seal = false;
    (hop, SyncPoint { len: 1, crc, seal })
}

/// Completes the sync on this hop and all downstream members, and returns the hop's acknowledgements.
fn acknowledged(source: &Source, hop: &mut Hop, point: SyncPoint, after: &[u32]) -> Vec<HopAction> {
    let standing = || source.node.membership.standing(POOL, X0, Epoch(1));
    let mut actions = hop.handle_durable(&standing());
    if !after.is_empty() {
        let durable = Durable {
            pool: POOL,
            chunk: X0,
            epoch: Epoch(1),
            len: point.len,
            crc: point.crc,
        };
        let word = |disk: &u32| durable.sign(&key(), DiskId(*disk));
        let reply = WriteReply::Ack {
            len: point.len,
            crc: point.crc,
            sealed: false,
            macs: after.iter().map(word).collect(),
        };
        actions.extend(hop.handle_reply(reply, &standing()));
    }
    let is_ack = |action: &HopAction| matches!(action, HopAction::Acknowledge { .. });
    actions.retain(is_ack);
    actions
}

/// The head d0 receives x0 and is partitioned. The members become d1, d2 and d3. d3 lists d0 with e2 and sees nothing,
/// and then d0's sync completes. d0 must not acknowledge the write.
#[tokio::test]
async fn trace_r_arrival() {
    let d0 = Source::start(0);
    d0.heartbeat(map(1, &[0, 1, 2], None, None));
    // Without the listing, d0 acknowledges.
    let (mut hop, point) = received(0, &[1, 2]);
    assert_eq!(acknowledged(&d0, &mut hop, point, &[1, 2]).len(), 1);
    let (mut hop, point) = received(0, &[1, 2]);
    // While partitioned, d0 cannot get e2 from the metaservers, so it refuses a listing for e2.
    assert_eq!(d0.list(2).await.unwrap_err().code, Code::Overloaded);
    // After a heartbeat it serves the listing, and no longer acknowledges writes of e1.
    d0.heartbeat(map(2, &[1, 2], Some(3), Some(0)));
    assert_eq!(d0.listed(2).await, 0);
    assert_eq!(acknowledged(&d0, &mut hop, point, &[1, 2]), []);
}

/// A refused listing does not count, so d3 is not complete.
#[tokio::test]
async fn trace_r_nofence() {
    let d0 = Source::start(0);
    d0.heartbeat(map(1, &[0, 1, 2], None, None));
    // d1 is partitioned and marked down. d0 remains the head, and still has the old map.
    let at_e2 = map(2, &[0, 2], Some(3), Some(1));
    let (mut hop, point) = received(0, &[1, 2]);
    let mut d3 = Core::new(DiskId(3));
    d3.handle_map(&at_e2);
    let mut actions = d3.next(Duration::ZERO);
    assert_eq!(actions.len(), 1);
    let Action::List(id, wanted) = actions.remove(0) else {
        panic!("{actions:?}");
    };
    assert_eq!(
        wanted.groups,
        [(PG, Epoch(2))],
        "a listing carries the epoch"
    );
    let refused = d0.list(2).await.unwrap_err();
    d3.handle_list_failure(id, &refused, Duration::ZERO);
    let is_report = |action: &Action| matches!(action, Action::Report(_));
    let later = |seconds| Duration::from_secs(seconds);
    assert!(!(0..9).any(|at| d3.next(later(at)).iter().any(is_report)));
    // Renew the lease, because the refusal came only after a timeout.
    d0.heartbeat(map(1, &[0, 1, 2], None, None));
    // d0 still has e1, so it acknowledges. That is safe, because the successful listing comes later and includes x0.
    assert_eq!(acknowledged(&d0, &mut hop, point, &[1, 2]).len(), 1);
    let disk = d0.node.disks.get(d0.disk).unwrap();
    disk.write_small(POOL, X0, Bytes::from_static(b"x"), point.crc)
        .await
        .unwrap();
    d0.heartbeat(at_e2);
    assert_eq!(d0.listed(2).await, 1);
}

/// Fencing does not depend on lease expiry: d0 is listed while its lease is still valid.
#[tokio::test]
async fn trace_r_nofence_nolease_and_two_leaseonly() {
    let d0 = Source::start(0);
    d0.heartbeat(map(1, &[0, 1], None, None));
    let (mut hop, point) = received(0, &[1]);
    d0.heartbeat(map(2, &[0], Some(2), Some(1)));
    assert_eq!(d0.listed(2).await, 0);
    assert!(d0.node.membership.check_lease().is_ok());
    assert_eq!(acknowledged(&d0, &mut hop, point, &[1]), []);
    // A listing for the stale epoch e1 is refused.
    assert_eq!(d0.list(1).await.unwrap_err().code, Code::OldMap);
}

/// A restarted dataserver has forgotten its epochs. It refuses writes and listings until it has a map, and then
/// acknowledges only writes of that map's epoch.
#[tokio::test]
async fn trace_r_forget_and_two_forget() {
    let d1 = Source::start(1);
    let (mut hop, point) = received(1, &[]);
    assert_eq!(acknowledged(&d1, &mut hop, point, &[]), []);
    let write = d1.node.membership.check_lease().unwrap_err();
    assert_eq!(write.code, Code::NoLease);
    for epoch in [1, 2] {
        assert_eq!(d1.list(epoch).await.unwrap_err().kind(), Kind::Retry);
    }
    // Step 8: d1 restarted after d2 had listed it with e2.
    d1.heartbeat(map(2, &[1], Some(2), Some(0)));
    let (mut hop, point) = received(1, &[]);
    assert_eq!(acknowledged(&d1, &mut hop, point, &[]), []);
}

/// A split keeps the epoch of a row, so a source lists whatever the number stands for in its own map. That always includes
/// the child that keeps the number, which is all that a completion report for that number can count for.
#[tokio::test]
async fn a_listing_across_a_split_covers_the_child_that_keeps_the_number() {
    use quarry_common::map::pg_of;
    let source = Source::start(0);
    let disk = source.node.disks.get(source.disk).unwrap();
    for chunk in (0..20).map(ChunkId) {
        let (data, crc) = (Bytes::from_static(b"x"), Crc::of(b"x"));
        disk.write_small(POOL, chunk, data, crc).await.unwrap();
    }
    let list = async |pg: PgId, from: Option<ChunkId>| -> Result<Vec<ChunkId>> {
        let wanted = ListChunks {
            disk: source.disk,
            pool: POOL,
            groups: vec![(pg, Epoch(2))],
            from: from.map(|chunk| (pg, chunk)),
        };
        let page = list::page(&source.node, wanted).await?;
        assert_eq!(page.next, None);
        let chunks = page.chunks.iter().map(|(_, listed)| listed.chunk);
        Ok(chunks.collect())
    };
    let mut known = map(2, &[0, 1], Some(3), None);
    source.heartbeat(known.clone());
    let parent = list(PG, None).await.unwrap();
    assert_eq!(parent.len(), 20);
    // It waits for a map that has the new child, instead of listing nothing.
    let refused = list(PgId(1), None).await.unwrap_err();
    assert_eq!(refused.code, Code::Overloaded);

    known.topology.pools.get_mut(&POOL).unwrap().pg_count = 2;
    known.rows.get_mut(&POOL).unwrap().extend_from_within(..);
    source.heartbeat(known);
    let (kept, left) = parent.split_at(parent.partition_point(|chunk| pg_of(*chunk, 2) == PG));
    assert!(kept.len() > 1 && !left.is_empty());
    assert_eq!(list(PG, None).await.unwrap(), kept);
    assert_eq!(list(PgId(1), None).await.unwrap(), left);
    // Cursors from a page of the parent.
    assert_eq!(list(PG, Some(kept[1])).await.unwrap(), kept[1..]);
    assert_eq!(list(PG, Some(left[0])).await.unwrap(), []);
}
