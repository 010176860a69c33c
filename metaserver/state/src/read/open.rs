//! Opens files, and answers access(2).

use super::Reader;
use crate::format::access_mask::AccessMask;
use crate::namespace::access::shown;
use crate::namespace::fences;
use quarry_common::ids::InodeId;
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::{FileKind, ReadReply};
use quarry_common::{Code, Error, Result};

const EXECUTE: u8 = 1;

impl Reader<'_> {
    /// Checks the requested access. A caller that already has the file open keeps its access, and gets a new token.
    pub(super) fn open(&self, inode: InodeId, want: u8) -> Result<ReadReply> {
        let record = self.inode(inode)?;
        let want = want & 7;
        if self.snapshot.is_some() && want & OpenFileToken::WRITE != 0 {
            let text = format!("{} is in a snapshot, which is read-only", shown(&record));
            return Err(Error::new(Code::ReadOnly, text));
        }
        if want & OpenFileToken::WRITE != 0 && fences::is_mirrored(self.state, inode)? {
            return Err(fences::read_only());
        }
        if want & OpenFileToken::WRITE == 0 && self.may_list_above(inode)? {
            // A token would put the directory within the caller's reach.
            let attr = self.attr(inode, &record)?;
            return Ok(ReadReply::Opened {
                attr,
                opening: None,
            });
        }
        if !self.caller.has_open(inode, want) {
            self.check(inode, &record, AccessMask(want.into()))?;
        }
        let runs = record.is_directory() || record.mode & 0o111 != 0;
        if want & EXECUTE != 0 && !runs {
            // Only superusers get here, because they pass the check above.
            let text = format!("{} is not executable", shown(&record));
            return Err(Error::new(Code::AccessDenied, text));
        }
        let may = want & !EXECUTE;
        let is_read = matches!(record.kind, FileKind::File | FileKind::Directory);
        let is_live = self.snapshot.is_none();
        let needs_one = is_live && is_read && may != 0 && !self.caller.superuser;
        Ok(ReadReply::Opened {
            attr: self.attr(inode, &record)?,
            opening: needs_one.then(|| OpenFileToken::unsigned(inode, may)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, inline, on_both, refusal, root, user};
    use quarry_common::ids::FileOffset;
    use quarry_common::wire::meta::{Caller, CloneRange, Op, OpReply, Read, SetAttr, View};

    fn open(
        world: &World,
        caller: &Caller,
        inode: InodeId,
        want: u8,
    ) -> Result<Option<OpenFileToken>> {
        let view = View::Live;
        match world.read(caller, Read::Open { view, inode, want })? {
            ReadReply::Opened { opening, .. } => Ok(opening),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_open_file_stays_accessible_after_its_mode_changes() {
        on_both(|world| {
            let dir = world
                .mkdir(&root(), InodeId::ROOT, "d", 0o777)
                .unwrap()
                .inode;
            let file = world.put(dir, "a", b"text").inode;
            let mode = |mode| Op::SetAttr {
                inode: file,
                set: SetAttr {
                    mode: Some(mode),
                    ..SetAttr::default()
                },
            };
            let ann = user(1000, &[1000]);
            world.op(&root(), mode(0o646)).unwrap();
            let both = OpenFileToken::READ | OpenFileToken::WRITE;
            let opening = open(world, &ann, file, both).unwrap().unwrap();
            assert_eq!((opening.inode, opening.may), (file, both));
            assert_eq!(open(world, &root(), file, both), Ok(None));
            world.op(&root(), mode(0)).unwrap();
            let extents = Read::Extents {
                view: View::Live,
                inode: file,
                offset: FileOffset(0),
                len: 9,
            };
            let commit = |inode| Op::CommitExtents {
                inode,
                extents: vec![inline(0, b"TEXT")],
                receipts: Vec::new(),
                size: None,
                mtime: None,
            };
            let cut = |inode| Op::SetAttr {
                inode,
                set: SetAttr {
                    size: Some(1),
                    ..SetAttr::default()
                },
            };
            let own = world.create(&ann, dir, "own", 0o600).unwrap().inode;
            let share = Op::Clone(CloneRange {
                view: View::Live,
                from: file,
                from_offset: FileOffset(0),
                len: 4,
                to: own,
                to_offset: FileOffset(0),
            });
            let having = |opened: Vec<(InodeId, u8)>| Caller {
                opened,
                ..ann.clone()
            };
            // A token for other access or for another file grants nothing.
            for (caller, reads, writes) in [
                (having(vec![]), false, false),
                (having(vec![(own, both)]), false, false),
                (having(vec![(file, OpenFileToken::READ)]), true, false),
                (having(vec![(file, OpenFileToken::WRITE)]), false, true),
                (having(vec![(file, 4), (file, 2)]), true, true),
            ] {
                let read = world.read(&caller, extents.clone());
                assert_eq!(read.is_ok(), reads, "{caller:?}");
                assert_eq!(world.op(&caller, share.clone()).is_ok(), reads);
                for op in [commit(file), cut(file)] {
                    assert_eq!(world.op(&caller, op).is_ok(), writes, "{caller:?}");
                }
                let again = open(world, &caller, file, both);
                assert_eq!(again.is_ok(), reads && writes, "{caller:?}");
            }
            assert_eq!(refusal(open(world, &ann, file, 4)), Code::AccessDenied);
        });
    }

    #[test]
    fn a_new_file_is_open_for_its_creator() {
        on_both(|world| {
            let dir = world
                .mkdir(&root(), InodeId::ROOT, "d", 0o777)
                .unwrap()
                .inode;
            let create = |name: &[u8]| Op::Create {
                parent: dir,
                name: name.to_vec(),
                mode: 0.into(),
                exclusive: false,
            };
            let ann = user(1000, &[1000]);
            let made = world.op(&ann, create(b"a")).unwrap();
            let OpReply::Made { attr, opening } = made else {
                panic!("{made:?}")
            };
            assert_eq!((opening.inode, opening.may), (attr.inode, 6));
            // An existing file gets no token, so its mode applies.
            let found = world.op(&ann, create(b"a")).unwrap();
            assert_eq!(found, OpReply::Attr(attr.clone()));
            assert_eq!(
                refusal(open(world, &ann, attr.inode, 4)),
                Code::AccessDenied
            );
        });
    }

    #[test]
    fn access_is_answered_as_linux_does() {
        on_both(|world| {
            let file = world.put(InodeId::ROOT, "a", b"").inode;
            let ann = user(1000, &[1000]);
            assert_eq!(open(world, &ann, file, 0), Ok(None));
            assert_eq!(refusal(open(world, &ann, file, 2)), Code::AccessDenied);
            assert_eq!(refusal(open(world, &root(), file, 1)), Code::AccessDenied);
            assert_eq!(open(world, &root(), InodeId::ROOT, 7), Ok(None));
            assert_eq!(open(world, &ann, InodeId::ROOT, 1), Ok(None));
            // An open directory can be listed to its end after its permissions are revoked.
            let dir = world
                .mkdir(&root(), InodeId::ROOT, "d", 0o700)
                .unwrap()
                .inode;
            let list = Read::List {
                view: View::Live,
                dir,
                after: None,
                limit: 9,
                with_attrs: false,
            };
            assert!(world.read(&ann, list.clone()).is_err());
            let opened = vec![(dir, OpenFileToken::READ)];
            assert!(world.read(&Caller { opened, ..ann }, list).is_ok());
        });
    }
}
