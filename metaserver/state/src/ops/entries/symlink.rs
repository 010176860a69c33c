//! Creates a symbolic link.

use super::make;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::format::refusal::{Name, Refusal};
use crate::namespace::names;
use quarry_common::ids::InodeId;
use quarry_common::limits::PATH_LEN_MAX;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{FileKind, OpReply};

/// Creates a link to `target`, which need not exist. It has 1 to 4,095 bytes without NUL, as in Linux.
pub fn symlink(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    parent: InodeId,
    name: &[u8],
    target: &[u8],
    mtime: Option<Nanos>,
) -> OpResult<OpReply> {
    names::check_name(name).map_err(OpError::Refused)?;
    check_target(name, target)?;
    make::make(
        txn,
        actor,
        parent,
        name,
        FileKind::Symlink,
        0o777.into(),
        |record| {
            record.target = target.to_vec();
            record.mtime = mtime.unwrap_or(record.mtime);
        },
    )
}

fn check_target(name: &[u8], target: &[u8]) -> OpResult<()> {
    let name = Name::of(name);
    let refusal = match target.len() {
        0 => Refusal::TargetEmpty { name },
        len if len >= PATH_LEN_MAX => Refusal::TargetTooLong { name, len },
        _ if target.contains(&0) => Refusal::TargetHasNul { name },
        _ => return Ok(()),
    };
    Err(refusal.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{on_both, refusal, root};
    use quarry_common::Code;
    use quarry_common::wire::meta::{Op, Read, ReadReply, View};

    #[test]
    fn a_link_keeps_its_target_whatever_it_is() {
        on_both(|world| {
            let op = |target: &[u8]| Op::Symlink {
                parent: InodeId::ROOT,
                name: b"l".to_vec(),
                target: target.to_vec(),
                mtime: Some(Nanos(7)),
            };
            assert_eq!(refusal(world.op(&root(), op(b""))), Code::NotFound);
            assert_eq!(
                refusal(world.op(&root(), op(&[b'x'; 4096]))),
                Code::NameTooLong
            );
            assert_eq!(refusal(world.op(&root(), op(b"a\0"))), Code::Invalid);
            let link = world.attr_of(&root(), op(b"../\xff nowhere")).unwrap();
            assert_eq!(
                (link.kind, link.mode, link.size, link.mtime),
                (FileKind::Symlink, 0o777, 12, Nanos(7))
            );
            let read = Read::ReadLink {
                view: View::Live,
                inode: link.inode,
            };
            assert_eq!(
                world.read(&root(), read).unwrap(),
                ReadReply::Bytes(b"../\xff nowhere".to_vec())
            );
        });
    }
}
