//! Access time updates caused by reads.
//!
//! They do not count as modifications: they create no new inode version and no snapshot history. The leader invalidates
//! the cached attributes of every client except the reader, which already knows.

use super::{access, acls};
use crate::engine::txn::Txn;
use crate::format::access_mask::AccessMask;
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{AtimeRecord, Flags};
use crate::format::reply::Reply;
use quarry_common::ids::InodeId;
use quarry_common::time::{Nanos, read_counts};
use quarry_common::wire::meta::{Caller, FileKind};
use quarry_metaserver_store::Family;

/// Records the times at which a client read inodes. Skips those that are gone or that it may not read.
pub fn note(txn: &mut Txn<'_>, caller: &Caller, read: &[(InodeId, Nanos)]) -> OpResult<Reply> {
    let mut changed = Vec::new();
    for (inode, read_at) in read {
        let Some(mut record) = txn.find_inode(*inode)? else {
            continue;
        };
        let key = keys::inode(*inode);
        let kept = if record.flags.has(Flags::HAS_ATIME) {
            txn.get::<AtimeRecord>(Family::Atimes, &key)?
        } else {
            None
        };
        let kept = kept.unwrap_or(AtimeRecord {
            atime: record.btime,
            set_at: Nanos(0),
        });
        let read_at = (*read_at).min(txn.time());
        let changed_at = record.mtime.max(record.ctime);
        if record.flags.has(Flags::PURGED)
            || read_at <= kept.set_at
            || !read_counts(kept.atime, changed_at, read_at)
        {
            continue;
        }
        let acl = acls::access(txn.state(), *inode, &record).map_err(OpError::Broken)?;
        // Reading a symbolic link needs no permission on it.
        let may_read = record.kind == FileKind::Symlink
            || access::permits(caller, &record, acl.as_ref(), AccessMask::READ);
        if !may_read {
            continue;
        }
        let atime = AtimeRecord {
            atime: read_at,
            ..kept
        };
        txn.put(Family::Atimes, key.clone(), &atime);
        changed.push(*inode);
        if !record.flags.has(Flags::HAS_ATIME) {
            record.flags.set(Flags::HAS_ATIME, true);
            // The record keeps its version.
            txn.put(Family::Inodes, key, &record);
        }
    }
    Ok(Reply::Read(changed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::Action;
    use crate::testing::consistency::faults;
    use crate::testing::{World, on_both, root, user};
    use quarry_common::wire::meta::{Attr, Op, SetAttr, SetTime};

    fn read(world: &mut World, caller: &Caller, file: &Attr, read_at: Nanos) -> Attr {
        let action = Action::NoteRead {
            caller: caller.clone(),
            read: vec![(InodeId(999), read_at), (file.inode, read_at)],
        };
        let before = world.stat(file.inode).unwrap();
        let reply = world.act(action);
        let after = world.stat(file.inode).unwrap();
        let changed = (after.atime != before.atime).then_some(file.inode);
        assert_eq!(reply, Ok(Reply::Read(changed.into_iter().collect())));
        after
    }

    fn now(world: &World) -> Nanos {
        Nanos(world.time_us as i64 * 1_000)
    }

    #[test]
    fn reading_changes_the_access_time_and_nothing_else() {
        on_both(|world| {
            let file = world.put(InodeId::ROOT, "a", b"text");
            let at = now(world);
            let seen = read(world, &root(), &file, Nanos(at.0 + 1));
            let expected = Attr {
                atime: Nanos(at.0 + 1),
                ..file.clone()
            };
            assert_eq!(seen, expected);
            // Nothing has changed since.
            let later = now(world);
            assert_eq!(read(world, &root(), &file, later), expected);
            let set = SetAttr {
                mode: Some(0o600),
                ..SetAttr::default()
            };
            let changed = world
                .attr_of(
                    &root(),
                    Op::SetAttr {
                        inode: file.inode,
                        set,
                    },
                )
                .unwrap();
            assert_eq!(changed.atime, expected.atime);
            world.time_us += 1_000;
            let latest = now(world);
            // A caller without read permission changes nothing.
            assert_eq!(read(world, &user(5, &[]), &file, latest), changed);
            // A time in the future is clamped to the cluster time.
            let seen = read(world, &root(), &file, Nanos(i64::MAX));
            assert!(seen.atime > changed.ctime && seen.atime <= now(world));
            assert_eq!(seen.modified_at, changed.modified_at);
            assert_eq!(faults(&*world.kv), Vec::<String>::new());
        });
    }

    #[test]
    fn an_earlier_read_does_not_change_an_explicit_access_time() {
        on_both(|world| {
            let file = world.put(InodeId::ROOT, "a", b"text");
            world.time_us += 1_000;
            let read_at = now(world);
            world.time_us += 1_000;
            let set = SetAttr {
                atime: Some(SetTime::To(Nanos(7))),
                ..SetAttr::default()
            };
            world
                .op(
                    &root(),
                    Op::SetAttr {
                        inode: file.inode,
                        set,
                    },
                )
                .unwrap();
            assert_eq!(read(world, &root(), &file, read_at).atime, Nanos(7));
            world.time_us += 1_000;
            let again = now(world);
            assert_eq!(read(world, &root(), &file, again).atime, again);
        });
    }
}
