//! Tests of when a disk may delete the chunks of a placement group that it has left.

use super::*;
use quarry_common::ids::{Epoch, OpenNumber, ServerId};
use quarry_common::map::{
    Disk as MapDisk, EpochRange, FailureDomain, Holder, Member, Pool, Redundancy, Server,
};
use quarry_common::wire::meta::admin::Keys;

const POOL: PoolId = PoolId(1);
const GROUP: Group = (POOL, PgId(0));
const CHUNK: ChunkId = ChunkId(1);

/// Four disks; the group's target is disks 1 to 3.
fn map(epoch: u64, members: &[(u32, MemberState)]) -> ClusterMap {
    let mut map = ClusterMap {
        epoch: Epoch(epoch),
        ..ClusterMap::default()
    };
    for id in 0..4 {
        let server = Server {
            address: String::new(),
            host: format!("h{id}"),
            rack: String::new(),
            zone: String::new(),
        };
        map.topology.servers.insert(ServerId(id), server);
        let disk = MapDisk {
            server: ServerId(id),
            path: String::new(),
            weight: 1,
            state: DiskState::In,
            open_number: OpenNumber(1),
        };
        map.topology.disks.insert(DiskId(id), disk);
    }
    let pool = Pool {
        name: "p".into(),
        redundancy: Redundancy::Replicated {
            replicas: 3,
            min_members: 2,
        },
        failure_domain: FailureDomain::Host,
        pg_count: 1,
        chunk_len_max: 64 << 20,
        in_use: true,
        exceptions: BTreeMap::from([(0, [1, 2, 3].map(DiskId).to_vec())]),
    };
    map.topology.pools.insert(POOL, pool);
    let member = |(disk, state): &(u32, MemberState)| {
        Some(Member {
            disk: DiskId(*disk),
            state: *state,
            since: Epoch(1),
        })
    };
    let row = Row {
        epoch: Epoch(epoch),
        changed_at: Epoch(epoch),
        members: members.iter().map(member).collect(),
        holders: vec![],
    };
    map.rows.insert(POOL, vec![row]);
    map
}

const COMPLETE: MemberState = MemberState::Complete;

fn clean(epoch: u64) -> ClusterMap {
    map(epoch, &[1, 2, 3].map(|disk| (disk, COMPLETE)))
}

fn row(map: &ClusterMap) -> &Row {
    &map.rows[&POOL][0]
}

#[test]
fn cleanup_is_permitted_only_in_a_clean_group_that_the_disk_has_left() {
    let own = DiskId(0);
    assert!(cleanup_permit(&clean(2), GROUP, own).is_some());
    assert!(
        cleanup_permit(&clean(2), GROUP, DiskId(1)).is_none(),
        "a member"
    );
    assert!(cleanup_permit(&ClusterMap::default(), GROUP, own).is_none());
    let mut held = clean(2);
    held.rows.get_mut(&POOL).unwrap()[0].holders = vec![Holder {
        disk: own,
        covers: vec![EpochRange {
            first: Epoch(0),
            last: Epoch(1),
        }],
    }];
    assert!(cleanup_permit(&held, GROUP, own).is_none(), "not clean");
    let filling = map(
        2,
        &[(1, COMPLETE), (2, COMPLETE), (3, MemberState::Filling)],
    );
    assert!(cleanup_permit(&filling, GROUP, own).is_none());
    let few = map(2, &[(1, COMPLETE)]);
    assert!(
        cleanup_permit(&few, GROUP, own).is_none(),
        "too few members"
    );
    let mut back = clean(2);
    let pool = back.topology.pools.get_mut(&POOL).unwrap();
    pool.exceptions.insert(0, [0, 2, 3].map(DiskId).to_vec());
    assert!(
        cleanup_permit(&back, GROUP, own).is_none(),
        "it is to come back"
    );
    let stands_in = map(2, &[0, 2, 3].map(|disk| (disk, COMPLETE)));
    assert!(
        cleanup_permit(&stands_in, GROUP, own).is_none(),
        "a member that is not in the target"
    );
    let mut out = clean(2);
    out.topology.disks.get_mut(&own).unwrap().state = DiskState::Out;
    assert!(
        cleanup_permit(&out, GROUP, own).is_none(),
        "it may come back"
    );
}

/// A former member checks each deletion against the newest epoch that it knows.
#[test]
fn trace_r_leaver() {
    let membership = Membership::new(Keys::default());
    let now = crate::node::membership::boot_time();
    membership.take_over(Some(clean(3)), Keys::default(), now);
    // Step 6: a heartbeat shows that the group is clean without disk 0.
    let licensed = membership.map();
    let licensed = cleanup_permit(&licensed, GROUP, DiskId(0)).unwrap();
    assert!(still_holds(&membership, GROUP, CHUNK, licensed));
    // Steps 7 and 8: disk 0 learns that it is a member again.
    let again = map(
        4,
        &[(0, MemberState::Filling), (1, COMPLETE), (2, COMPLETE)],
    );
    membership.take_over(Some(again), Keys::default(), now);
    // Step 12: with the old permit it would delete a chunk that it has just reported.
    assert!(!still_holds(&membership, GROUP, CHUNK, licensed));
    // A later clean row does not revive the old permit: the row must be identical.
    membership.take_over(Some(clean(5)), Keys::default(), now);
    assert!(!still_holds(&membership, GROUP, CHUNK, licensed));
    assert!(still_holds(&membership, GROUP, CHUNK, row(&clean(5))));
}

#[test]
fn a_permit_from_before_a_split_does_not_cover_a_child_that_the_disk_has_joined() {
    let before = clean(3);
    let permit = cleanup_permit(&before, GROUP, DiskId(0)).unwrap();
    // The first page of an update came before the split, and a later one after the new child had moved to disk 0.
    let mut torn = before.clone();
    torn.topology.pools.get_mut(&POOL).unwrap().pg_count = 2;
    let moved = [(0, MemberState::Filling), (1, COMPLETE), (2, COMPLETE)];
    let moved = row(&map(5, &moved)).clone();
    torn.rows.get_mut(&POOL).unwrap().push(moved);
    let membership = Membership::new(Keys::default());
    let now = crate::node::membership::boot_time();
    membership.take_over(Some(torn), Keys::default(), now);
    let chunk_of = |pg| (0..).map(ChunkId).find(|chunk| pg_of(*chunk, 2) == pg);
    let [stayed, left] = [PgId(0), PgId(1)].map(|pg| chunk_of(pg).unwrap());
    assert!(still_holds(&membership, GROUP, stayed, permit));
    assert!(!still_holds(&membership, GROUP, left, permit));
}

#[test]
fn without_a_lease_nothing_is_deleted() {
    let membership = Membership::new(Keys::default());
    let long_ago = crate::node::membership::boot_time() - quarry_common::limits::WRITE_LEASE;
    membership.take_over(Some(clean(3)), Keys::default(), long_ago);
    assert!(!still_holds(&membership, GROUP, CHUNK, row(&clean(3))));
}

#[tokio::test]
async fn a_copy_is_superfluous_if_every_member_has_the_same_one() {
    let own = |len, state| ChunkInfo {
        len,
        crc: Crc(len),
        state,
        kind: crate::disk::ChunkKind::File,
    };
    let member = |len, crc, state| {
        Some(ReplicaInfo {
            len,
            crc: Crc(crc),
            state,
        })
    };
    use ReplicaState::{Open, Sealed, SetAside};
    let good = own(10, ChunkState::Sealed);
    let cases = [
        (good, member(10, 10, Sealed), true),
        (good, member(10, 11, Sealed), false),
        (good, member(10, 10, Open), false),
        (good, member(10, 10, SetAside), false),
        (good, None, false),
        (good, member(11, 11, Sealed), false),
        // A shorter replica counts only if it is a prefix of the local one.
        (good, member(7, 7, Sealed), true),
        (good, member(7, 8, Sealed), false),
        (own(10, ChunkState::Open), member(10, 10, Sealed), false),
        (own(10, ChunkState::SetAside), member(10, 1, Sealed), true),
        (own(10, ChunkState::SetAside), member(9, 9, Sealed), false),
        (own(0, ChunkState::SetAside), None, false),
    ];
    for (own, member, expected) in cases {
        let found = is_held(&own, member, |len| async move { Ok(Some(Crc(len))) });
        assert_eq!(found.await.unwrap(), expected, "{own:?} {member:?}");
    }
}
