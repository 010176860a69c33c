//! Logs that reach the limits of the state and of the reply cache.

use super::ops::*;
use super::replica::{POOL, Replica, register};
use quarry_common::ids::{InodeId, LockOwner, Slot, Version};
use quarry_common::locks::{LockKind, LockMode};
use quarry_common::wire::meta::{Op, OpReply, RenameMode, Source, View};
use quarry_metaserver::kv::Family;
use quarry_metaserver::state::command::Action;
use quarry_metaserver::state::data_records::LockRecord;
use quarry_metaserver::state::history::SnapshotRecord;
use quarry_metaserver::state::keys::{self, SessionKey, SystemKey};
use quarry_metaserver::state::records::{InodeRecord, NumberRecord};
use quarry_metaserver::state::schedules::{Run, ScheduleRecord};

pub fn large(r: &mut Replica) {
    for part in [extents, depth, links_and_locks, snapshots, ids] {
        part(r);
    }
}

fn extents(r: &mut Replica) {
    let file = r.make(create(ROOT, "fragmented", 0o644));
    let copy = r.make(create(ROOT, "copy", 0o644));
    for first in (0..66_000).step_by(1_000) {
        let extents = (first..first + 1_000).map(|offset| inline(offset, 1));
        r.ok(commit(file, extents.collect(), Vec::new()));
    }
    r.refuse(commit(
        file,
        vec![extent(0, 66_000, Source::Hole)],
        Vec::new(),
    ));
    r.refuse(unchanged(file, Version(u64::MAX)));
    r.refuse(clone(View::Live, file, copy, 1_001));
    r.refuse(list(vec![clone(View::Live, file, copy, 1_000); 20]));
    // More extents than a truncation removes at once.
    r.ok(set(file, |set| set.size = Some(60_000)));
    r.act(Action::Purge {
        orphans: Vec::new(),
        records_max: 2_000,
        room: 0,
    })
    .unwrap();
    r.note("a truncation is partly purged");
}

fn depth(r: &mut Replica) {
    // Moving short chains below each other is faster than creating each directory at its depth.
    let mut deepest = ROOT;
    for _ in 0..64 {
        let top = r.make(mkdir(ROOT, "chain", 0o755));
        let bottom = (1..64).fold(top, |parent, _| r.make(mkdir(parent, "d", 0o755)));
        r.ok(rename((ROOT, "chain"), (deepest, "d"), RenameMode::Replace));
        deepest = bottom;
    }
    r.refuse(mkdir(deepest, "d", 0o755));
    let parent = r
        .get::<InodeRecord>(Family::Inodes, &keys::inode(deepest))
        .parent;
    r.refuse(list(vec![
        rename(
            (parent, "d"),
            (parent, "d"),
            RenameMode::Replace
        );
        70
    ]));
}

fn links_and_locks(r: &mut Replica) {
    let file = r.make(create(ROOT, "popular", 0o644));
    let mut record: InodeRecord = r.get(Family::Inodes, &keys::inode(file));
    record.links = 65_000;
    r.plant(Family::Inodes, keys::inode(file), &record);
    r.refuse(link(file, ROOT, "one more"));

    let key = keys::session(r.session, SessionKey::LockCount);
    r.plant(Family::Sessions, key, &NumberRecord(16_384));
    r.refuse(lock(file, LockKind::Ranges, 1, 0, 1));
    for owner in 2..4_098 {
        let key = keys::lock(file, LockKind::Ranges, 0, (r.session, LockOwner(owner)));
        r.plant(
            Family::Locks,
            key,
            &LockRecord {
                end: 1,
                mode: LockMode::Shared,
                pid: 7,
            },
        );
    }
    r.refuse(lock(file, LockKind::Ranges, 1, 0, 1));
}

fn snapshots(r: &mut Replica) {
    let dir = r.make(mkdir(ROOT, "often", 0o755));
    let (OpReply::Snapshot(taken), OpReply::Schedule(added)) = (
        r.ok(snapshot(dir, "first")),
        r.ok(schedule(dir, "1d", None)),
    ) else {
        panic!("unexpected replies")
    };
    let record: SnapshotRecord = r.get(Family::Snapshots, &keys::snapshot(dir, taken.at));
    for at in 1..4_096 {
        r.plant(Family::Snapshots, keys::snapshot(dir, Version(at)), &record);
    }
    r.refuse(snapshot(dir, "one more"));
    let run = Run {
        ran_for: added.ran_for,
        name: "scheduled".into(),
        drop: Vec::new(),
    };
    let number = added.number;
    r.act(Action::RunSchedule { dir, number, run }).unwrap();
    let record: ScheduleRecord = r.get(Family::Schedules, &keys::snapshot(dir, number));
    r.note(&record.failed.unwrap());
}

fn ids(r: &mut Replica) {
    for server in 1..=3 {
        r.act(register(server)).unwrap();
    }
    r.act(r.placement(3)).unwrap();
    for counter in [SystemKey::NextInode(Slot(0)), SystemKey::NextChunk(Slot(0))] {
        r.plant(
            Family::System,
            keys::system(counter),
            &NumberRecord((1 << 48) - 1),
        );
    }
    r.refuse(create(ROOT, "one more", 0o644));
    r.refuse(Op::GrantRange {
        pool: POOL,
        count: 1,
    });
}

/// Fills the cache with refusals whose current wording has another length than the released one.
pub fn reply_cache(r: &mut Replica) {
    let name = "n".repeat(255);
    let refused = |r: &mut Replica, op: Op, count: usize| {
        let requests = (0..count)
            .map(|_| r.mutation(op.clone(), u64::MAX))
            .collect();
        let answers = r.apply(Version(0), requests).into_iter();
        answers
            .map(|answer| answer.unwrap_err().code)
            .collect::<Vec<_>>()
    };
    let codes = refused(
        r,
        undelete(ROOT, name.as_bytes(), Version(1), (ROOT, "a")),
        1_000,
    );
    let admitted = codes.iter().filter(|code| **code == codes[0]).count();
    r.note(&format!(
        "{admitted} requests are admitted, then {:?}",
        codes[999]
    ));

    // An expired session keeps its replies only if they are small. A retry shows whether it did.
    for count in (340..=440).step_by(10) {
        let op = unlink(InodeId(999_999), "a");
        r.open_session();
        refused(r, op.clone(), count);
        let (session, lost) = (r.session, true);
        r.act(Action::EndSession { session, lost }).unwrap();
        r.number = 0;
        let code = refused(r, op, 1)[0];
        r.note(&format!("a retry after {count} lost replies gets {code:?}"));
    }
}
