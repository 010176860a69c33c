//! Acquires an advisory lock without waiting, or releases it.

use crate::engine::txn::{Actor, Txn};
use crate::format::held_lock::HeldBy;
use crate::format::op_error::{OpError, OpResult};
use crate::format::refusal::Refusal;
use crate::namespace::subtrees;
use crate::namespace::{access, acls};
use crate::sessions::locks;
use quarry_common::ids::{InodeId, LockOwner};
use quarry_common::locks::{END, LockKind};
use quarry_common::wire::meta::{Lock, OpReply};
use quarry_common::{Error, Result};
use std::ops::Range;

fn check(kind: LockKind, range: &Range<u64>) -> Result<()> {
    let is_good = match kind {
        LockKind::Whole => *range == (0..END),
        LockKind::Ranges => range.start < range.end && range.end <= END,
    };
    if !is_good {
        let Range { start, end } = *range;
        return Err(Refusal::InvalidLockRange { start, end }.into());
    }
    Ok(())
}

/// The error for a conflicting lock, which names its holder and range.
pub fn refused(inode: InodeId, by: &HeldBy) -> Error {
    Refusal::Locked { inode, by: *by }.into()
}

/// Locks a range for an owner in the session. The owner's existing locks there change mode atomically, and are
/// unchanged after a refusal.
pub fn lock(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    lock: &Lock,
) -> OpResult<OpReply> {
    check(lock.kind, &(lock.start..lock.end)).map_err(OpError::Refused)?;
    let record = txn.inode(inode)?;
    let acl = acls::access(txn.state(), inode, &record).map_err(OpError::Broken)?;
    let caller = subtrees::effective(txn, actor.caller, inode)?;
    access::check_lock(&caller, &record, acl.as_ref()).map_err(OpError::Refused)?;
    let holder = (actor.session, lock.owner);
    let all = locks::held(txn.state(), inode, lock.kind).map_err(OpError::Broken)?;
    if let Some(blocker) = locks::blocker(&all, holder, &lock.held()) {
        return Err(OpError::Refused(refused(inode, blocker)));
    }
    locks::change(txn, (inode, lock.kind), &all, holder, |ranges| {
        ranges.lock(lock.held());
    })?;
    Ok(OpReply::Attr(txn.attr(inode, &record)?))
}

/// Releases an owner's locks in a range, if it has any. The inode need not exist any more.
pub fn unlock(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    (kind, owner): (LockKind, LockOwner),
    range: Range<u64>,
) -> OpResult<OpReply> {
    check(kind, &range).map_err(OpError::Refused)?;
    let all = locks::held(txn.state(), inode, kind).map_err(OpError::Broken)?;
    let holder = (actor.session, owner);
    locks::change(txn, (inode, kind), &all, holder, |ranges| {
        ranges.unlock(range.start, range.end);
    })?;
    Ok(OpReply::Nothing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::data_records::LockRecord;
    use crate::format::keys;
    use crate::format::records::Record;
    use crate::machine::command::Action;
    use crate::testing::{World, on_both, refusal, root, user};
    use quarry_common::Code;
    use quarry_common::ids::SessionId;
    use quarry_common::limits::LOCKS_PER_FILE_MAX;
    use quarry_common::locks::LockMode;
    use quarry_common::wire::meta::{Op, Read, ReadReply, View};
    use quarry_metaserver_store::{Batch, Family};

    const SHARED: LockMode = LockMode::Shared;
    const EXCLUSIVE: LockMode = LockMode::Exclusive;

    fn ranges(owner: u64, start: u64, end: u64, mode: LockMode) -> Lock {
        Lock {
            kind: LockKind::Ranges,
            owner: LockOwner(owner),
            start,
            end,
            mode,
            pid: owner as u32,
        }
    }

    fn whole(owner: u64, mode: LockMode) -> Lock {
        Lock {
            kind: LockKind::Whole,
            ..ranges(owner, 0, END, mode)
        }
    }

    fn set(world: &mut World, inode: InodeId, lock: Lock) -> Result<OpReply> {
        let waits = false;
        world.op(&root(), Op::Lock { inode, lock, waits })
    }

    fn give_back(world: &mut World, inode: InodeId, lock: Lock) {
        let op = Op::Unlock {
            inode,
            kind: lock.kind,
            owner: lock.owner,
            start: lock.start,
            end: lock.end,
        };
        world.op(&root(), op).unwrap();
    }

    /// The owner, range and mode of each lock.
    fn held(world: &World, inode: InodeId, kind: LockKind) -> Vec<(u64, u64, u64, LockMode)> {
        let all = locks::held(&*world.kv, inode, kind).unwrap();
        let told = all.iter().map(|lock| lock.told().lock);
        told.map(|lock| (lock.owner.0, lock.start, lock.end, lock.mode))
            .collect()
    }

    fn records(world: &World) -> usize {
        let all = world.dump();
        all.iter()
            .filter(|(family, ..)| *family == Family::Locks)
            .count()
    }

    /// Opens the session of another client.
    fn other_session(world: &mut World) -> SessionId {
        let open = Action::OpenSession {
            user: "ann".to_owned(),
            certificate: [6; 32],
        };
        match world.act(open).unwrap() {
            crate::format::reply::Reply::Session(session) => session,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn ranges_merge_split_and_convert_in_one_step_or_stay() {
        on_both(|world| {
            let file = world.put(InodeId::ROOT, "a", b"x").inode;
            set(world, file, ranges(1, 0, 10, SHARED)).unwrap();
            set(world, file, ranges(1, 10, 20, SHARED)).unwrap();
            let kind = LockKind::Ranges;
            assert_eq!(held(world, file, kind), [(1, 0, 20, SHARED)]);
            set(world, file, ranges(2, 15, 30, SHARED)).unwrap();
            let refused = set(world, file, ranges(1, 5, 16, EXCLUSIVE)).unwrap_err();
            assert_eq!(refused.code, Code::Locked);
            assert!(
                refused.text.contains("process 2") && refused.text.contains("bytes 15 to 29"),
                "{refused}"
            );
            set(world, file, ranges(1, 5, 15, EXCLUSIVE)).unwrap();
            let all = [
                (1, 0, 5, SHARED),
                (1, 5, 15, EXCLUSIVE),
                (1, 15, 20, SHARED),
                (2, 15, 30, SHARED),
            ];
            assert_eq!(held(world, file, kind), all);
            give_back(world, file, ranges(1, 0, END, SHARED));
            give_back(world, file, ranges(2, 20, 25, SHARED));
            let left = [(2, 15, 20, SHARED), (2, 25, 30, SHARED)];
            assert_eq!(held(world, file, kind), left);
        });
    }

    #[test]
    fn the_two_kinds_of_lock_are_independent() {
        on_both(|world| {
            let file = world.put(InodeId::ROOT, "a", b"x").inode;
            set(world, file, whole(1, EXCLUSIVE)).unwrap();
            set(world, file, ranges(2, 0, END, EXCLUSIVE)).unwrap();
            assert_eq!(refusal(set(world, file, whole(3, SHARED))), Code::Locked);
            let odd = Lock {
                start: 1,
                ..whole(1, SHARED)
            };
            assert_eq!(refusal(set(world, file, odd)), Code::Invalid);
            let empty = ranges(1, 5, 5, SHARED);
            assert_eq!(refusal(set(world, file, empty)), Code::Invalid);
        });
    }

    #[test]
    fn an_unlock_leaves_no_record_and_ending_a_session_releases_all_locks() {
        on_both(|world| {
            let file = world.put(InodeId::ROOT, "a", b"x").inode;
            let before = world.dump().len();
            for lock in [whole(1, SHARED), ranges(1, 3, 9, EXCLUSIVE)] {
                set(world, file, lock).unwrap();
                give_back(
                    world,
                    file,
                    Lock {
                        start: 0,
                        end: END,
                        ..lock
                    },
                );
            }
            assert_eq!(world.dump().len(), before);
            for lock in [
                whole(1, EXCLUSIVE),
                ranges(1, 3, 9, EXCLUSIVE),
                ranges(2, 9, 10, SHARED),
            ] {
                set(world, file, lock).unwrap();
            }
            assert_eq!(records(world), 3);
            let other = other_session(world);
            let (session, lost) = (world.session, true);
            world.act(Action::EndSession { session, lost }).unwrap();
            assert_eq!(records(world), 0);
            world.session = other;
            set(world, file, whole(1, EXCLUSIVE)).unwrap();
        });
    }

    #[test]
    fn equal_owners_of_two_clients_conflict_and_the_blocker_is_reported() {
        on_both(|world| {
            let file = world.put(InodeId::ROOT, "a", b"x").inode;
            set(world, file, ranges(1, 3, 9, EXCLUSIVE)).unwrap();
            let (first, other) = (world.session, other_session(world));
            let blocker = |world: &World, session, lock| {
                let view = View::Live;
                let read = Read::Blocker {
                    view,
                    inode: file,
                    session,
                    lock,
                };
                match world.read(&root(), read).unwrap() {
                    ReadReply::Blocker(found) => found.map(|found| (found.session, found.lock)),
                    other => panic!("{other:?}"),
                }
            };
            let wanted = ranges(1, 0, 4, SHARED);
            assert_eq!(blocker(world, first, wanted), None);
            let found = blocker(world, other, wanted);
            assert_eq!(found, Some((first, ranges(1, 3, 9, EXCLUSIVE))));
            assert_eq!(blocker(world, other, ranges(1, 0, 3, SHARED)), None);
        });
    }

    #[test]
    fn locking_needs_read_or_write_permission() {
        let mut world = World::in_memory();
        let file = world
            .create(&root(), InodeId::ROOT, "a", 0o602)
            .unwrap()
            .inode;
        let op = |mode| Op::Lock {
            inode: file,
            lock: whole(1, mode),
            waits: false,
        };
        world.op(&user(7, &[7]), op(SHARED)).unwrap();
        let hidden = world
            .create(&root(), InodeId::ROOT, "b", 0o600)
            .unwrap()
            .inode;
        let op = Op::Lock {
            inode: hidden,
            lock: whole(1, SHARED),
            waits: false,
        };
        assert_eq!(refusal(world.op(&user(7, &[7]), op)), Code::AccessDenied);
    }

    #[test]
    fn the_locks_of_a_file_are_limited() {
        let mut world = World::in_memory();
        let file = world.put(InodeId::ROOT, "a", b"x").inode;
        // One by one they would take a minute.
        let (holder, mut batch) = ((world.session, LockOwner(1)), Batch::new());
        for at in 0..LOCKS_PER_FILE_MAX as u64 {
            let record = LockRecord {
                end: 2 * at + 1,
                mode: SHARED,
                pid: 1,
            };
            let key = keys::lock(file, LockKind::Ranges, 2 * at, holder);
            batch.put(Family::Locks, key, record.to_bytes());
        }
        world.kv.write(&batch).unwrap();
        let more = ranges(2, 1, 2, SHARED);
        assert_eq!(refusal(set(&mut world, file, more)), Code::TooManyLocks);
        // A lock that joins two others is always granted.
        set(&mut world, file, ranges(1, 1, 2, SHARED)).unwrap();
        set(&mut world, file, more).unwrap();
    }
}
