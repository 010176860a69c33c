//! Members of a 2+2 pool copy, rebuild and delete fragments.

use crate::harness::{Cluster, pattern, simulate, until_within};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::erasure::{self, Fragment, Scheme};
use quarry_common::ids::{ChunkId, DiskId, Epoch, PoolId, ServerId};
use quarry_common::map::{EpochRange, Holder, Member, MemberState, Redundancy, Row};
use quarry_common::wire::meta::CodedChunk;
use quarry_dataserver::disk::{ChunkName, ChunkState};
use std::os::unix::fs::FileExt;
use std::time::Duration;

const COLD: PoolId = PoolId(2);

/// Each fragment has three frames, and the last stripe is padded.
const LEN: usize = (4 << 20) + 300_000;

fn scheme() -> Scheme {
    Scheme::new(2, 2).unwrap()
}

/// A chunk and its fragments.
struct Coded {
    record: CodedChunk,
    fragments: Vec<Fragment>,
}

impl Coded {
    fn new(chunk: u64, seed: u64, len: usize) -> Coded {
        let data = Bytes::from(pattern(seed, len));
        let crc = Crc::of(&data);
        let fragments = erasure::encode(scheme(), &[data]).unwrap().fragments;
        let record = CodedChunk {
            chunk: ChunkId(chunk),
            len: len as u32,
            crc,
            fragment_crcs: fragments.iter().map(|fragment| fragment.crc).collect(),
        };
        Coded { record, fragments }
    }

    fn name(&self, index: u8) -> ChunkName {
        ChunkName::of_fragment(COLD, self.record.chunk, index)
    }

    fn commit(&self, cluster: &Cluster) {
        let mut records = cluster.meta.state.coded.lock().unwrap();
        records.insert(self.record.chunk, self.record.clone());
    }

    /// Stores fragments, each on a disk.
    async fn put(&self, cluster: &Cluster, places: &[(u8, u32)]) {
        let len = scheme().fragment_len(self.record.len);
        for &(index, disk) in places {
            let (name, fragment) = (self.name(index), &self.fragments[usize::from(index)]);
            let writer = cluster.disk(disk).create_copy(name.pool, name.chunk, len);
            let mut writer = writer.unwrap();
            for (piece, crc) in fragment.pieces.iter().zip(&fragment.block_crcs) {
                writer.append(vec![piece.clone()], &[*crc]).await.unwrap();
            }
            writer.seal(len, fragment.crc).await.unwrap();
        }
    }

    fn is_listed(&self, cluster: &Cluster, index: u8, disk: u32) -> bool {
        let name = self.name(index);
        let found = cluster.disk(disk).stat(name.pool, name.chunk);
        found.unwrap().is_some()
    }

    /// Whether a disk has exactly the bytes of a fragment, outside of quarantine.
    fn is_intact(&self, cluster: &Cluster, index: u8, disk: u32) -> bool {
        let (name, disk) = (self.name(index), cluster.disk(disk));
        let found = disk.stat(name.pool, name.chunk).unwrap();
        let pieces = &self.fragments[usize::from(index)].pieces;
        let has_block = |(block, piece): (u32, &Bytes)| {
            let read = disk.read(name.pool, name.chunk, block << 16, piece.len() as u32);
            read.is_ok_and(|read| read.data == *piece)
        };
        found.is_some_and(|found| found.state == ChunkState::Sealed)
            && (0..).zip(pieces).all(has_block)
    }
}

/// Sets the only row of the pool, with one word per disk: `C`omplete, `F`illing or `H`older, and its number.
async fn place(cluster: &Cluster, disks: &str) {
    let epoch = {
        let mut map = cluster.meta.map.lock().unwrap();
        let epoch = map.epoch.next();
        let mut row = Row {
            epoch,
            changed_at: epoch,
            ..Row::default()
        };
        for word in disks.split(' ') {
            let (disk, since) = (DiskId(word[1..].parse().unwrap()), epoch);
            let member = |state| Some(Member { disk, state, since });
            let (first, last) = (Epoch::ZERO, Epoch(epoch.0 - 1));
            match &word[..1] {
                "C" => row.members.push(member(MemberState::Complete)),
                "F" => row.members.push(member(MemberState::Filling)),
                _ => row.holders.push(Holder {
                    disk,
                    covers: vec![EpochRange { first, last }],
                }),
            }
        }
        let mut pool = map.topology.pools.values().next().unwrap().clone();
        (pool.redundancy, pool.pg_count) = (Redundancy::Erasure(scheme()), 1);
        pool.exceptions = [(0, row.chain().collect())].into();
        map.topology.pools.insert(COLD, pool);
        map.rows.insert(COLD, vec![row]);
        (map.epoch, map.topology.changed_at) = (epoch, epoch);
        epoch
    };
    for server in cluster.servers.values() {
        // Asks for a heartbeat now instead of within a second.
        let map = server.node().membership.map_of(COLD, ChunkId(0), epoch);
        map.await.unwrap();
    }
}

async fn until(done: impl FnMut() -> bool) {
    until_within(Duration::from_secs(60), done).await;
}

fn is_clean(cluster: &Cluster) -> bool {
    let map = cluster.map();
    let mut members = map.rows[&COLD][0].members.iter().flatten();
    members.all(|member| member.state == MemberState::Complete)
}

/// The number of lost fragments in a dataserver's latest heartbeat.
fn lost(cluster: &Cluster, server: u32) -> u64 {
    let reports = cluster.meta.state.reports.lock().unwrap();
    let disks = reports.get(&ServerId(server)).into_iter().flatten();
    disks.map(|disk| disk.lost).sum()
}

#[test]
fn members_that_swap_positions_copy_fragments_by_their_index() {
    simulate(async || {
        let cluster = Cluster::start(4).await;
        let coded = Coded::new(1, 1, LEN);
        // Without the parity fragments, neither can be computed.
        coded.put(&cluster, &[(0, 1), (1, 2)]).await;
        coded.commit(&cluster);
        place(&cluster, "F2 F1 C3 C4").await;
        until(|| is_clean(&cluster)).await;
        until(|| !coded.is_listed(&cluster, 0, 1) && !coded.is_listed(&cluster, 1, 2)).await;
        assert!(coded.is_intact(&cluster, 0, 2) && coded.is_intact(&cluster, 1, 1));
    });
}

#[test]
fn new_members_rebuild_what_the_metaservers_list_whatever_a_holder_has() {
    simulate(async || {
        let cluster = Cluster::start(5).await;
        // Three pages of the listing.
        let lens = [LEN, 300_000, 262_144, 200_000, 131_073];
        let chunks = (1..).zip(lens).map(|(id, len)| Coded::new(id, id, len));
        let chunks: Vec<Coded> = chunks.collect();
        for coded in &chunks {
            coded.put(&cluster, &[(1, 2), (2, 3)]).await;
            coded.commit(&cluster);
        }
        // The holder covers every epoch, but has only one chunk. Its blocks match their CRCs, but not the record.
        let wrong = Coded::new(2, 99, lens[1]);
        wrong.put(&cluster, &[(0, 5), (3, 5), (0, 1)]).await;
        place(&cluster, "F1 C2 C3 F4 H5").await;
        until(|| is_clean(&cluster)).await;
        for coded in &chunks {
            assert!(coded.is_intact(&cluster, 0, 1), "{:?}", coded.record);
            assert!(coded.is_intact(&cluster, 3, 4), "{:?}", coded.record);
        }
    });
}

#[test]
fn a_fragment_that_cannot_be_rebuilt_as_recorded_is_reported_and_retried() {
    simulate(async || {
        let cluster = Cluster::start(5).await;
        let (scarce, mut misrecorded) = (Coded::new(1, 1, 300_000), Coded::new(2, 2, 300_000));
        scarce.put(&cluster, &[(3, 4)]).await;
        misrecorded.put(&cluster, &[(1, 2), (2, 3), (3, 4)]).await;
        misrecorded.record.fragment_crcs[0].0 ^= 1;
        scarce.commit(&cluster);
        misrecorded.commit(&cluster);
        place(&cluster, "F1 C2 C3 C4").await;
        until(|| is_clean(&cluster) && lost(&cluster, 1) == 2).await;
        let counts = cluster.disk(1).counts();
        assert_eq!(counts.files, 0, "nothing was stored");

        // A disk outside the group turns up with a second fragment.
        scarce.put(&cluster, &[(1, 5)]).await;
        misrecorded.record.fragment_crcs[0].0 ^= 1;
        misrecorded.commit(&cluster);
        until(|| lost(&cluster, 1) == 0).await;
        assert!(scarce.is_intact(&cluster, 0, 1) && misrecorded.is_intact(&cluster, 0, 1));
    });
}

#[test]
fn a_leftover_stays_until_the_member_at_its_position_has_the_same_fragment() {
    simulate(async || {
        let cluster = Cluster::start(5).await;
        let mut chunks = [1, 2, 3, 4].map(|id| Coded::new(id, id, 300_000));
        chunks.sort_by_key(|coded| coded.name(1).order());
        let [absent, elsewhere, different, same] = &chunks;
        for coded in &chunks {
            coded.put(&cluster, &[(0, 1), (2, 3), (3, 4), (1, 5)]).await;
        }
        elsewhere.put(&cluster, &[(1, 3), (0, 2)]).await;
        let wrong = Coded::new(different.record.chunk.0, 99, 300_000);
        wrong.put(&cluster, &[(1, 2)]).await;
        same.put(&cluster, &[(1, 2)]).await;
        place(&cluster, "C1 C2 C3 C4").await;
        // It is the last in the order of the pass.
        until(|| !same.is_listed(&cluster, 1, 5)).await;
        for kept in [absent, elsewhere, different] {
            assert!(kept.is_intact(&cluster, 1, 5), "{:?}", kept.record);
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_than_m_fragments_are_repaired_if_they_are_damaged_in_different_places() {
    let cluster = Cluster::start(4).await;
    let (coded, places) = (Coded::new(1, 1, LEN), [(0, 1), (1, 2), (2, 3), (3, 4)]);
    coded.put(&cluster, &places).await;
    coded.commit(&cluster);
    place(&cluster, "C1 C2 C3 C4").await;
    for (index, disk) in places.into_iter().take(3) {
        let name = coded.name(index);
        let path = format!("chunks/{:02x}/{}", name.folder(), name.file_name());
        let path = cluster.disk_path(disk).join(path);
        let file = std::fs::File::options().write(true).open(path).unwrap();
        let at = 70_000 + (u64::from(index) << 20);
        file.write_all_at(b"damaged", at).unwrap();
        assert!(!cluster.disk(disk).verify(name.pool, name.chunk).unwrap());
    }
    for (index, disk) in places {
        let (name, node) = (coded.name(index), cluster.servers[&disk].node());
        node.suspects.put(DiskId(disk), name.pool, name.chunk);
    }
    for (index, disk) in places {
        until(|| coded.is_intact(&cluster, index, disk)).await;
    }
}
