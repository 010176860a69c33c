//! Random histories on the real state machine, with disks modelled as sets of chunks. A referenced chunk is never
//! marked for deletion, a marked chunk is never referenced, and in the end the disks hold only referenced chunks.

mod conversion;

use super::*;
use crate::contents::chunks::miscounts;
use crate::format::records::Record;
use crate::machine::command::Action;
use crate::testing::consistency::each;
use crate::testing::data::{POOL, commit};
use crate::testing::{World, root};
use quarry_common::ids::{InodeId, PgId, SessionId};
use quarry_common::token::Receipt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

/// A client's session, and the remainder of its id range.
struct Client {
    session: SessionId,
    /// The next unused id, and the end of the range.
    next: ChunkId,
    end: ChunkId,
    /// The receipts that it may still commit.
    receipts: BTreeMap<ChunkId, Receipt>,
}

struct Simulation {
    random: StdRng,
    world: World,
    clients: Vec<Client>,
    /// The receipts of ended sessions and abandoned chunks, which clients try to commit anyway.
    late_receipts: Vec<Receipt>,
    files: Vec<(String, InodeId)>,
    orphans: Vec<InodeId>,
    disks: BTreeMap<DiskId, BTreeSet<ChunkId>>,
    /// Candidates that were read but not yet proposed, and the disks' reports in flight.
    read_before: Vec<Vec<ChunkId>>,
    reports: Vec<(DiskId, Vec<ChunkId>)>,
    /// Every chunk that was ever marked for deletion.
    dead: BTreeSet<ChunkId>,
    names: u32,
    splits: u32,
    model: conversion::Model,
}

const DISKS: u32 = 5;

impl Simulation {
    fn new(seed: u64) -> Simulation {
        let mut world = World::in_memory();
        world.add_disks(DISKS);
        let first = world.session;
        world.end_session(first);
        Simulation {
            random: StdRng::seed_from_u64(seed),
            world,
            clients: Vec::new(),
            late_receipts: Vec::new(),
            files: Vec::new(),
            orphans: Vec::new(),
            disks: (1..=DISKS)
                .map(|disk| (DiskId(disk), BTreeSet::new()))
                .collect(),
            read_before: Vec::new(),
            reports: Vec::new(),
            dead: BTreeSet::new(),
            names: 0,
            splits: 0,
            model: conversion::Model::default(),
        }
    }

    fn with_pools(&self, chunks: &[ChunkId]) -> Vec<(PoolId, ChunkId)> {
        let with_pool = |chunk: &ChunkId| (self.model.pool_of(*chunk), *chunk);
        chunks.iter().map(with_pool).collect()
    }

    fn doom(&mut self, chunks: &[ChunkId]) {
        let chunks = self.with_pools(chunks);
        self.world.act(Action::Doom(chunks)).unwrap();
    }

    fn gone(&mut self, disk: Option<DiskId>, chunks: &[ChunkId]) {
        let chunks = self.with_pools(chunks);
        self.world.act(Action::Gone { disk, chunks }).unwrap();
    }

    fn unreferenced(&self) -> Vec<ChunkId> {
        let page = unreferenced(&*self.world.kv, None).unwrap();
        page.chunks.iter().map(|(_, chunk)| *chunk).collect()
    }

    /// The chunks that the disks must keep.
    fn referenced(&self) -> BTreeSet<ChunkId> {
        let mut found = BTreeSet::new();
        each(&*self.world.kv, Family::Chunks, |key, value| {
            if ChunkRecord::from_bytes(value).unwrap().is_stored() {
                found.insert(keys::parse_chunk(key).unwrap().1);
            }
        });
        found
    }

    fn doomed(&self) -> BTreeSet<ChunkId> {
        let mut found = BTreeSet::new();
        each(&*self.world.kv, Family::Doomed, |key, _| {
            found.insert(keys::parse_doomed(key).unwrap().1);
        });
        found
    }

    fn check(&mut self, doing: &str) {
        let doomed = self.doomed();
        self.dead.extend(&doomed);
        let referenced = self.referenced();
        let both: Vec<_> = referenced.intersection(&self.dead).collect();
        assert!(
            both.is_empty(),
            "{doing}: {both:?} are referenced and were marked"
        );
        // `delete` checks that no disk deletes a referenced chunk.
        assert_eq!(miscounts(&*self.world.kv), Vec::<String>::new(), "{doing}");
        let count = self
            .world
            .kv
            .get(Family::System, &keys::system(SystemKey::DoomedChunks));
        let count = count
            .unwrap()
            .map_or(0, |bytes| NumberRecord::from_bytes(&bytes).unwrap().0);
        assert_eq!(count, doomed.len() as u64, "{doing}");
    }

    fn with_client(&mut self, act: impl FnOnce(&mut Simulation, usize)) {
        if self.clients.is_empty() {
            let session = self.world.open_session();
            self.world.session = session;
            let range = self.world.grant(12);
            self.clients.push(Client {
                session,
                next: range.first,
                end: ChunkId(range.first.0 + u64::from(range.count)),
                receipts: BTreeMap::new(),
            });
        }
        let at = self.random.random_range(0..self.clients.len());
        self.world.session = self.clients[at].session;
        act(self, at);
    }

    /// Writes a chunk to all members, or to only some and without a receipt.
    fn write(&mut self) {
        self.with_client(|this, at| {
            let client = &mut this.clients[at];
            if client.next == client.end {
                return;
            }
            let chunk = client.next;
            client.next.0 += 1;
            let members = this.world.members_of(chunk);
            let whole = this.random.random_bool(0.8);
            for disk in members {
                if whole || this.random.random() {
                    this.disks.get_mut(&disk).unwrap().insert(chunk);
                }
            }
            if whole {
                let receipt = this.world.receipt(chunk, 5);
                this.clients[at].receipts.insert(chunk, receipt);
            }
        });
    }

    fn commit_to_new_file(&mut self, receipt: Receipt) -> bool {
        self.names += 1;
        let name = format!("f{}", self.names);
        // The file exists even if the commit fails.
        let inode = self.world.put(InodeId::ROOT, &name, b"").inode;
        let (chunk, len) = (receipt.chunk, receipt.len);
        let done = self
            .world
            .op(&root(), commit(inode, 0, len.into(), receipt));
        if done.is_ok() {
            self.model.handle_committed(inode, chunk, len);
        }
        self.files.push((name, inode));
        done.is_ok()
    }

    fn publish(&mut self) {
        self.with_client(|this, at| {
            let receipts: Vec<Receipt> = this.clients[at].receipts.values().cloned().collect();
            if let Some(receipt) = receipts.choose(&mut this.random) {
                let map = this.world.map();
                let is_old = map.locate(POOL, receipt.chunk).unwrap().1.epoch != receipt.epoch;
                let done = this.commit_to_new_file(receipt.clone());
                assert!(
                    done || is_old,
                    "a chunk was taken from the live session that has it open"
                );
            }
        });
    }

    /// Commits the receipt of an ended session or an abandoned chunk, which must fail.
    fn publish_late(&mut self) {
        if self.late_receipts.is_empty() {
            return;
        }
        let at = self.random.random_range(0..self.late_receipts.len());
        let receipt = self.late_receipts[at].clone();
        self.with_client(|this, _| {
            assert!(!this.commit_to_new_file(receipt), "no session owns it");
        });
    }

    fn remove(&mut self) {
        if self.files.is_empty() {
            return;
        }
        let at = self.random.random_range(0..self.files.len());
        let (name, inode) = self.files.swap_remove(at);
        self.with_client(|this, _| {
            this.world.unlink(&root(), InodeId::ROOT, &name).unwrap();
            this.orphans.push(inode);
            this.model.handle_removed(inode);
        });
    }

    fn purge(&mut self) {
        let orphans = std::mem::take(&mut self.orphans);
        self.world.purge(orphans, 1000);
    }

    /// Renews a session. The mark passes the abandoned chunks, and the others stay open.
    fn renew(&mut self) {
        self.with_client(|this, at| {
            let Simulation {
                clients,
                random,
                late_receipts,
                world,
                ..
            } = this;
            let client = &mut clients[at];
            let mut open = Vec::new();
            client.receipts.retain(|chunk, receipt| {
                let kept = random.random_bool(0.5);
                if kept {
                    open.push(*chunk);
                } else {
                    late_receipts.push(receipt.clone());
                }
                kept
            });
            let below = client.next;
            world.mark(below, &open);
        });
    }

    fn end(&mut self) {
        if self.clients.is_empty() {
            return;
        }
        let at = self.random.random_range(0..self.clients.len());
        let client = self.clients.swap_remove(at);
        self.late_receipts.extend(client.receipts.into_values());
        self.world.end_session(client.session);
    }

    /// Reads candidates, either real or arbitrary ones. They may be proposed much later.
    fn read_candidates(&mut self) {
        let chunks = match self.random.random_range(0..3) {
            0 => (0..200).map(ChunkId).collect(),
            1 => self.unreferenced(),
            _ => {
                let disk = DiskId(self.random.random_range(1..=DISKS));
                self.disks[&disk].iter().copied().collect()
            }
        };
        self.read_before.push(chunks);
    }

    fn propose(&mut self) {
        if !self.read_before.is_empty() {
            let at = self.random.random_range(0..self.read_before.len());
            let chunks = self.read_before.swap_remove(at);
            self.doom(&chunks);
        }
    }

    /// A disk deletes its due chunks, and sends its report.
    fn delete(&mut self, disk: DiskId) {
        let due = self.world.due(disk);
        let referenced = self.referenced();
        for chunk in &due {
            assert!(
                !referenced.contains(chunk),
                "{chunk} is to be deleted and referred to"
            );
            self.disks.get_mut(&disk).unwrap().remove(chunk);
        }
        self.reports.push((disk, due));
    }

    /// A disk reports its chunks, and deletes the marked ones of groups in which it has no role.
    fn ask(&mut self, disk: DiskId) {
        let chunks: Vec<ChunkId> = self.disks[&disk].iter().copied().collect();
        self.doom(&chunks);
        let map = self.world.map();
        let doomed = self.doomed();
        for (pool, chunk) in self.with_pools(&chunks) {
            let (_, row) = map.locate(pool, chunk).unwrap();
            if doomed.contains(&chunk) && !has_part(row, disk) {
                self.disks.get_mut(&disk).unwrap().remove(&chunk);
            }
        }
    }

    fn deliver(&mut self) {
        if !self.reports.is_empty() {
            let at = self.random.random_range(0..self.reports.len());
            let (disk, chunks) = if self.random.random() {
                self.reports.swap_remove(at)
            } else {
                // The report will be delivered again.
                self.reports[at].clone()
            };
            self.gone(Some(disk), &chunks);
        }
    }

    fn move_group(&mut self) {
        let pg_count = self.world.map().topology.pools[&POOL].pg_count;
        let pg = PgId(self.random.random_range(0..pg_count));
        self.move_group_of(POOL, pg);
    }

    /// Changes a group's members. The new member copies all chunks of the group, including garbage.
    fn move_group_of(&mut self, pool: PoolId, pg: PgId) {
        let map = self.world.map();
        let row = &map.rows[&pool][pg.0 as usize];
        let before: Vec<Option<DiskId>> = row.members.iter().map(|m| m.map(|m| m.disk)).collect();
        let others = (1..=DISKS)
            .map(DiskId)
            .filter(|disk| !before.contains(&Some(*disk)));
        let others: Vec<DiskId> = others.collect();
        let mut members = before.clone();
        let at = self.random.random_range(0..members.len());
        let newcomer = *others.choose(&mut self.random).unwrap();
        members[at] = match self.random.random_range(0..6) {
            0 if pool == POOL && members.iter().flatten().count() > 2 => None,
            _ => Some(newcomer),
        };
        let place = Action::Place {
            epoch: map.epoch,
            pool,
            rows: vec![(pg, members)],
        };
        self.world.act(place).unwrap();
        let pg_count = map.topology.pools[&pool].pg_count;
        let of_group: Vec<ChunkId> = self
            .disks
            .values()
            .flatten()
            .copied()
            .filter(|chunk| self.model.pool_of(*chunk) == pool && pg_of(*chunk, pg_count) == pg)
            .collect();
        self.disks.get_mut(&newcomer).unwrap().extend(of_group);
    }

    fn forget(&mut self) {
        let page = forgettable(&*self.world.kv, &self.world.map(), None).unwrap();
        let chunks: Vec<ChunkId> = page.chunks.iter().map(|(_, chunk)| *chunk).collect();
        self.gone(None, &chunks);
    }

    fn step(&mut self) {
        let disk = DiskId(self.random.random_range(1..=DISKS));
        let step = self.random.random_range(0..24);
        match step {
            0..=4 => self.write(),
            5..=8 => self.publish(),
            9 => self.publish_late(),
            10..=12 => self.remove(),
            13 => self.purge(),
            14 => self.renew(),
            15 => self.end(),
            16 => self.read_candidates(),
            17..=18 => self.propose(),
            19 => self.delete(disk),
            20 => self.ask(disk),
            21 => self.deliver(),
            22 => self.forget(),
            23 if self.random.random_bool(0.1) && self.splits < 2 => {
                self.world.split();
                self.splits += 1;
            }
            _ => self.move_group(),
        }
        self.check(&format!("step {step}"));
    }

    fn collection_round(&mut self) {
        let chunks = self.unreferenced();
        self.doom(&chunks);
        self.dead.extend(self.doomed());
        for disk in (1..=DISKS).map(DiskId) {
            self.ask(disk);
            self.delete(disk);
        }
        while !self.reports.is_empty() {
            self.deliver();
        }
        self.forget();
    }

    /// Ends all sessions, and runs garbage collection until it is idle.
    fn settle(&mut self) {
        while !self.clients.is_empty() {
            self.end();
        }
        self.purge();
        while self.world.purge(Vec::new(), 1000).1 {}
        for round in 0.. {
            self.collection_round();
            self.check("settling");
            let referenced = self.referenced();
            let rest: BTreeSet<ChunkId> = self.disks.values().flatten().copied().collect();
            let is_idle = self.doomed().is_empty() && self.unreferenced().is_empty();
            if is_idle && rest.is_subset(&referenced) {
                break;
            }
            assert!(
                round < 6,
                "{rest:?} are kept, {referenced:?} are referred to"
            );
        }
        let mut known = BTreeSet::new();
        each(&*self.world.kv, Family::Chunks, |key, value| {
            let record = ChunkRecord::from_bytes(value).unwrap();
            if record.references == 0 || record.forwarded_to().is_none() {
                known.insert(keys::parse_chunk(key).unwrap().1);
            }
        });
        // Only the records of referenced chunks may remain.
        let referenced = self.referenced();
        assert_eq!(known, referenced, "records are left");
        let held = |chunk: &ChunkId| self.disks.values().any(|disk| disk.contains(chunk));
        assert!(
            referenced.iter().all(held),
            "a referenced chunk is on no disk"
        );
    }
}

#[test]
fn no_referenced_chunk_is_deleted_and_no_garbage_remains() {
    let mut doomed = 0;
    let mut referenced = 0;
    let mut splits = 0;
    for seed in 0..60 {
        let mut simulation = Simulation::new(seed);
        for _ in 0..250 {
            simulation.step();
        }
        simulation.settle();
        splits += simulation.splits;
        doomed += simulation.dead.len();
        referenced += simulation.referenced().len();
    }
    assert!(
        doomed > 500 && referenced > 200 && splits > 20,
        "only {doomed} chunks were deleted, {referenced} stayed and {splits} splits happened"
    );
}
