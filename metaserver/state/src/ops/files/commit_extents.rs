//! Commits written ranges to a file.

use super::contents;
use crate::contents::extents::Edit;
use crate::engine::audit::{Target, Value};
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use quarry_common::ids::InodeId;
use quarry_common::limits::FILE_LEN_MAX;
use quarry_common::time::Nanos;
use quarry_common::token::Receipt;
use quarry_common::wire::meta::{NewExtent, OpReply};

/// Commits extents, and extends the file to cover them and `size`. `mtime` is the time of the write.
pub fn commit_extents(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    extents: &[NewExtent],
    receipts: &[Receipt],
    size: Option<u64>,
    mtime: Option<Nanos>,
) -> OpResult<OpReply> {
    let mut record = contents::writable(txn, actor, inode)?;
    if size.is_some_and(|size| size > FILE_LEN_MAX) {
        return Err(OpError::Refused(contents::too_long()));
    }
    let changed_before = record.ctime;
    let pieces = contents::accept(txn, actor, 0, extents, receipts, false)?;
    let mut edit = Edit::new(txn, inode, &mut record);
    contents::write(&mut edit, pieces)?;
    edit.extend(size.unwrap_or(0))?;
    edit.touch();
    edit.finish()?;
    if let Some(at) = mtime {
        record.mtime = at;
        // Keep the ctime that the writer saw before the commit, or programs would see a second change. It must not hide
        // another change, or be ahead of the cluster time.
        if (changed_before..=record.ctime).contains(&at) {
            record.ctime = at;
        }
    }
    txn.put_inode(inode, &mut record)?;
    let fields = [("size", Value::Number(record.size))];
    txn.audit("write", Target::Inode(inode, &record), &fields);
    Ok(OpReply::Attr(txn.attr(inode, &record)?))
}

#[cfg(test)]
mod tests {
    use crate::testing::{on_both, root};
    use quarry_common::ids::{FileOffset, InodeId};
    use quarry_common::time::Nanos;
    use quarry_common::wire::meta::{NewExtent, Op, Source};

    #[test]
    fn a_hole_that_is_punched_never_makes_a_file_longer() {
        on_both(|world| {
            let file = world.put(InodeId::ROOT, "f", b"0123456789");
            let mut hole = |offset, len, source| {
                let extent = NewExtent {
                    offset: FileOffset(offset),
                    len,
                    source,
                };
                let op = Op::CommitExtents {
                    inode: file.inode,
                    extents: vec![extent],
                    receipts: Vec::new(),
                    size: None,
                    mtime: None,
                };
                let attr = world.attr_of(&root(), op).unwrap();
                (attr.size, attr.stored)
            };
            // The client assumed a longer file.
            assert_eq!(hole(20, 1 << 40, Source::Punch), (10, 10));
            assert_eq!(hole(8, 1 << 40, Source::Punch), (10, 8));
            assert_eq!(hole(0, 3, Source::Punch), (10, 5));
            assert_eq!(hole(9, 11, Source::Hole), (20, 5));
            let faults = crate::testing::consistency::faults(&*world.kv);
            assert_eq!(faults, Vec::<String>::new());
        });
    }

    #[test]
    fn a_file_was_changed_when_it_was_written_unless_that_hides_a_change() {
        on_both(|world| {
            let file = world.put(InodeId::ROOT, "f", b"0123456789");
            let mut commit = |at: Nanos| {
                let op = Op::CommitExtents {
                    inode: file.inode,
                    extents: Vec::new(),
                    receipts: Vec::new(),
                    size: None,
                    mtime: Some(at),
                };
                let attr = world.attr_of(&root(), op).unwrap();
                assert_eq!(attr.mtime, at);
                attr.ctime
            };
            let written = Nanos(file.ctime.0 + 1);
            assert_eq!(commit(written), written);
            assert!(commit(file.ctime) > written, "something changed since");
            assert!(commit(Nanos(i64::MAX)) < Nanos(i64::MAX));
        });
    }
}
