//! Random logs of every command of feature level 1, over so few names that the operations interact.

use super::ops::*;
use super::replica::{POOL, Replica, account, key, register, user};
use quarry_common::acl::{ACCESS, DEFAULT};
use quarry_common::ids::{
    ChunkId, DiskId, FileOffset, Gid, InodeId, KeyNumber, LockOwner, PgId, PoolId, ServerId, Uid,
    Version,
};
use quarry_common::locks::LockKind;
use quarry_common::map::DiskState;
use quarry_common::time::Nanos;
use quarry_common::token::Receipt;
use quarry_common::wire::meta::{
    Complete, Contents, Op, RenameMode, ScheduleChange, SetTime, SnapshotChange, Source, View,
    XattrMode,
};
use quarry_common::{Code, Error};
use quarry_metaserver::kv::{Family, read_all};
use quarry_metaserver::state::command::{Action, Merged};
use quarry_metaserver::state::keys;
use quarry_metaserver::state::records::{InodeRecord, Record};
use quarry_metaserver::state::schedules::Run;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const ENTRIES: usize = 600;

struct Generator {
    replica: Replica,
    seed: u64,
    draws: u64,
    /// The first id of the session's range of chunks.
    range: u64,
    dirs: Vec<InodeId>,
    files: Vec<InodeId>,
}

/// Applies the log of `seed`, and returns its lines.
pub fn run(seed: u64) -> Vec<String> {
    let mut replica = Replica::new();
    for server in 1..=4 {
        replica.act(register(server)).unwrap();
    }
    replica.act(replica.placement(3)).unwrap();
    let range = replica.grant(100).0;
    let mut g = Generator {
        replica,
        seed,
        draws: 0,
        range,
        dirs: Vec::new(),
        files: Vec::new(),
    };
    let (mut applied, mut refused) = (0, 0);
    for entry in 1..=ENTRIES {
        g.list_inodes();
        // The clock of a leader can jump in either direction.
        let jump = match g.below(60) {
            0 => 60_000_000,
            1 => -5_000_000,
            _ if entry == ENTRIES / 2 => 30 * 86_400_000_000,
            _ => 100,
        };
        g.replica.time_us = g.replica.time_us.saturating_add_signed(jump);
        let seen = Version(g.replica.time_us + g.below(200) - 100);
        let actions = (0..=g.below(10)).map(|_| g.action()).collect();
        for answer in g.replica.apply(seen, actions) {
            *(if answer.is_ok() { &mut applied } else { &mut refused }) += 1;
        }
        if entry % 50 == 0 {
            let (session, lost) = (g.replica.session, g.below(2) == 0);
            g.replica.act(Action::EndSession { session, lost }).unwrap();
            g.replica.open_session();
            g.range = g.replica.grant(100).0;
            g.replica.note(&format!(
                "seed {seed}, entry {entry}: {applied} applied, {refused} refused"
            ));
        }
    }
    g.replica.lines
}

impl Generator {
    /// A hash of a counter, because the output of `rand` may change between its versions.
    fn below(&mut self, end: u64) -> u64 {
        self.draws += 1;
        xxh3_64_with_seed(&self.draws.to_le_bytes(), self.seed) % end
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> Option<T> {
        all.get(self.below(all.len().max(1) as u64) as usize)
            .cloned()
    }

    fn one_of<T: Clone>(&mut self, all: &[T]) -> T {
        self.pick(all).unwrap()
    }

    fn pick_key(&mut self, family: Family) -> Option<Vec<u8>> {
        let all = read_all(&self.replica.kv, family, &[], |key, _| Ok(key.to_vec()));
        self.pick(&all.unwrap())
    }

    /// The directory and the number of a snapshot or a schedule.
    fn pick_numbered(&mut self, family: Family) -> (InodeId, Version) {
        let key = self.pick_key(family);
        key.map_or((ROOT, Version(1)), |key| {
            keys::parse_snapshot(&key).unwrap()
        })
    }

    fn list_inodes(&mut self) {
        let all = read_all(&self.replica.kv, Family::Inodes, &[], |key, value| {
            Ok((keys::parse_inode(key)?, InodeRecord::from_bytes(value)?))
        });
        (self.dirs, self.files) = (Vec::new(), Vec::new());
        for (inode, record) in all.unwrap() {
            if record.is_directory() {
                self.dirs.push(inode)
            } else {
                self.files.push(inode)
            }
        }
    }

    fn dir(&mut self) -> InodeId {
        self.one_of(&self.dirs.clone())
    }

    fn file(&mut self) -> InodeId {
        self.pick(&self.files.clone()).unwrap_or(ROOT)
    }

    fn name(&mut self) -> &'static str {
        self.one_of(&["a", "b", "c", "d"])
    }

    fn receipt(&mut self) -> Receipt {
        let chunk = ChunkId(self.range + self.below(100));
        self.replica.receipt(chunk, 1_000, 1)
    }

    /// Chunks of all ranges so far.
    fn chunks(&mut self) -> Vec<(PoolId, ChunkId)> {
        let first = self.below(self.range + 100);
        (first..first + 30)
            .map(|chunk| (POOL, ChunkId(chunk)))
            .collect()
    }

    fn op(&mut self) -> Op {
        let (dir, name, file) = (self.dir(), self.name(), self.file());
        let (offset, len) = (self.below(2_000), self.below(200) + 1);
        let mode = self.one_of(&[0o777, 0o755, 0o3777, 0o4700]);
        let inode = self.one_of(&[dir, file]);
        match self.below(34) {
            0 | 1 => create(dir, name, mode),
            2 | 3 => mkdir(dir, name, mode),
            4 => self.one_of(&[device(dir, name), symlink(dir, name, "../x"), unnamed(dir)]),
            5 => link(file, dir, name),
            6 | 7 => unlink(dir, name),
            8 => rmdir(dir, name),
            9 => remove_tree(dir, name, len > 100),
            10 | 11 => {
                let modes = [
                    RenameMode::Replace,
                    RenameMode::NoReplace,
                    RenameMode::Exchange,
                ];
                rename((dir, name), (self.dir(), self.name()), self.one_of(&modes))
            }
            12 => set(file, |set| set.size = Some(offset)),
            13 => set(inode, |set| match len % 3 {
                0 => (set.uid, set.gid) = (Some(Uid(1000)), Some(Gid(1001))),
                1 => set.mode = Some(mode),
                _ => (set.atime, set.mtime) = (Some(SetTime::Now), Some(SetTime::To(Nanos(9)))),
            }),
            14 => xattr(
                inode,
                format!("user.{name}"),
                &len.to_le_bytes(),
                XattrMode::Set,
            ),
            15 => xattr(
                inode,
                self.one_of(&[ACCESS, DEFAULT]),
                &named_acl(),
                XattrMode::Set,
            ),
            16 => Op::RemoveXattr {
                inode,
                name: format!("user.{name}").into(),
            },
            17 => publish(
                dir,
                name,
                self.one_of(&[contents(10), Contents::Unnamed(file)]),
            ),
            18..=20 => commit(file, vec![stored(offset, len)], vec![self.receipt()]),
            21 => {
                let hole = self.one_of(&[Source::Hole, Source::Punch]);
                commit(file, vec![extent(offset, len, hole)], Vec::new())
            }
            22 => append(file, inline(0, len), len),
            23 => {
                let (dir, at) = self.pick_numbered(Family::Snapshots);
                let view = self.one_of(&[View::Live, View::Snapshot { dir, at }]);
                clone(view, file, self.file(), offset)
            }
            24 => lock(file, LockKind::Ranges, len % 3, offset, offset + len * 9),
            25 => Op::Unlock {
                inode: file,
                kind: LockKind::Ranges,
                owner: LockOwner(len % 3),
                start: offset,
                end: offset + 500,
            },
            26 => snapshot(dir, name),
            27 | 28 => {
                let (dir, at) = self.pick_numbered(Family::Snapshots);
                let what = match len % 8 {
                    0 => SnapshotChange::Rename(name.into()),
                    1 => SnapshotChange::Hold("h".into()),
                    2 => SnapshotChange::LetGo("h".into()),
                    _ => SnapshotChange::Delete,
                };
                change(dir, at, what)
            }
            29 => match self.pick_key(Family::Removed) {
                Some(key) => {
                    let (from, removed, at) = keys::parse_removed(&key).unwrap();
                    undelete(from, removed, at, (dir, name))
                }
                None => set_undelete(dir, Some(100)),
            },
            30 => set_undelete(dir, self.one_of(&[None, Some(0), Some(1), Some(100)])),
            31 => schedule(dir, "2d", self.one_of(&[None, Some("1d")])),
            32 => {
                let (dir, number) = self.pick_numbered(Family::Schedules);
                let changes = [
                    ScheduleChange::Remove,
                    ScheduleChange::Pause(true),
                    ScheduleChange::Run,
                ];
                Op::ChangeSchedule {
                    dir,
                    number,
                    change: self.one_of(&changes),
                }
            }
            _ => {
                let ops: Vec<Op> = (0..3).map(|_| self.op()).collect();
                list(ops.into_iter().filter(|op| !matches!(op, Op::List { .. })))
            }
        }
    }

    fn action(&mut self) -> Action {
        let (session, file) = (self.replica.session, self.file());
        let now = Version(self.replica.time_us);
        let (disk, small) = (DiskId(self.below(4) as u32 + 1), self.below(6) as u32);
        match self.below(120) {
            0..=7 => Action::Purge {
                orphans: vec![file, self.file(), self.dir()],
                records_max: 20,
                room: u64::from(small / 5) * 100,
            },
            8 | 9 => Action::Doom(self.chunks()),
            10..=13 => Action::Gone {
                disk: (small > 0).then_some(disk),
                chunks: self.chunks(),
            },
            14 => Action::Mark {
                session,
                marks: vec![(POOL, ChunkId(self.range + self.below(20)))],
                open_chunks: vec![(POOL, ChunkId(self.range))],
            },
            15 => Action::NoteRead {
                caller: user(0),
                read: vec![(file, Nanos(now.0 as i64 * 1_000))],
            },
            16 => Action::Merge {
                session,
                merged: Merged {
                    inode: file,
                    until: now,
                    runs: vec![(FileOffset(0), 1_000)],
                    receipt: self.receipt(),
                },
            },
            17 => Action::Whole(vec![(file, now)]),
            18 | 19 => {
                let (dir, number) = self.pick_numbered(Family::Schedules);
                let run = Run {
                    ran_for: Nanos(now.0 as i64),
                    name: "a".into(),
                    drop: vec![self.pick_numbered(Family::Snapshots).1],
                };
                Action::RunSchedule { dir, number, run }
            }
            20 => {
                let (dir, number) = self.pick_numbered(Family::Schedules);
                let backed_up =
                    self.one_of(&[Ok(now), Err(Error::new(Code::Io, "the target is full"))]);
                Action::NoteBackup {
                    dir,
                    number,
                    backed_up,
                }
            }
            21 => self.replica.placement(3),
            22 => {
                let epoch = self.replica.map().epoch;
                let report = |pg| Complete {
                    disk,
                    pool: POOL,
                    pg: PgId(pg),
                    epoch,
                };
                Action::Complete((0..8).map(report).collect())
            }
            23 => {
                let states = [DiskState::In, DiskState::Draining, DiskState::Out];
                Action::SetDisks(vec![(DiskId(1), self.one_of(&states))])
            }
            24 => Action::NoteDown(vec![(disk, (small > 2).then_some(1_000))]),
            25 => self.one_of(&[
                register(small + 1),
                Action::AddUser(account(1000 + small)),
                Action::AddCapabilityKey {
                    key: key(small),
                    forget_below: KeyNumber(small / 2),
                },
                Action::SetMetaservers(vec![(ServerId(small + 1), "127.0.0.1:7410".into())]),
                Action::NumberMetaserver,
                Action::RaiseFeatureLevel(1),
            ]),
            other => {
                if other == 26 {
                    // Reuses a request number.
                    self.replica.number -= 1;
                }
                self.replica.caller = user(self.one_of(&[0, 0, 0, 1000, 1001]));
                let op = self.op();
                self.replica.mutation(op, 5)
            }
        }
    }
}
