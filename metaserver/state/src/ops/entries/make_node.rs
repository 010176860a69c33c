//! Creates a FIFO, a socket or a device node.

use super::make;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::OpResult;
use crate::format::refusal::{Name, Refusal};
use crate::namespace::subtrees;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{FileKind, NewMode, NodeKind, OpReply};

/// Creates a special file. As with mknod(2), only superusers may create devices.
pub fn make_node(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    parent: InodeId,
    name: &[u8],
    mode: NewMode,
    kind: NodeKind,
) -> OpResult<OpReply> {
    let (kind, device) = match kind {
        NodeKind::Fifo => (FileKind::Fifo, None),
        NodeKind::Socket => (FileKind::Socket, None),
        NodeKind::CharDevice(device) => (FileKind::CharDevice, Some(device)),
        NodeKind::BlockDevice(device) => (FileKind::BlockDevice, Some(device)),
    };
    if device.is_some() && !subtrees::has_all_rights(txn, actor.caller, parent)? {
        let name = Name::of(name);
        return Err(Refusal::DeviceNeedsSuperuser { name }.into());
    }
    make::make(txn, actor, parent, name, kind, mode, |record| {
        record.device = device.unwrap_or(0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{on_both, refusal, root, user};
    use quarry_common::Code;
    use quarry_common::wire::meta::Op;

    #[test]
    fn pipes_are_for_all_and_devices_for_superusers() {
        on_both(|world| {
            let dir = world
                .mkdir(&root(), InodeId::ROOT, "d", 0o777)
                .unwrap()
                .inode;
            let node = |name: &[u8], kind| Op::MakeNode {
                parent: dir,
                name: name.to_vec(),
                mode: 0o600.into(),
                kind,
            };
            let ann = user(1000, &[1000]);
            let pipe = world.attr_of(&ann, node(b"p", NodeKind::Fifo)).unwrap();
            assert_eq!((pipe.kind, pipe.device), (FileKind::Fifo, 0));
            assert_eq!(
                refusal(world.op(&ann, node(b"n", NodeKind::CharDevice(259)))),
                Code::NotPermitted
            );
            let null = world
                .attr_of(&root(), node(b"n", NodeKind::CharDevice(259)))
                .unwrap();
            assert_eq!((null.kind, null.device), (FileKind::CharDevice, 259));
        });
    }
}
