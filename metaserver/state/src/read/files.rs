//! Answers the reads that return the contents of small files together with their attributes.

use super::border::Reached;
use super::path::{Last, Walk};
use super::{Capabilities, Reader};
use crate::format::access_mask::AccessMask;
use crate::format::records::InodeRecord;
use crate::format::span::Span;
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::limits::INLINE_LEN_MAX;
use quarry_common::wire::meta::border::{Border, Goal};
use quarry_common::wire::meta::files::{
    FileRead, FileReply, LISTED_EXTENTS_MAX, LISTED_FILES_MAX, LISTED_LEN_MAX, ListedContents,
};
use quarry_common::wire::meta::{Extent, ExtentPage, ExtentSource, FileKind, ReadReply};

impl Reader<'_> {
    pub(super) fn files(&self, read: &FileRead, capability: Capabilities<'_>) -> Result<ReadReply> {
        match read {
            FileRead::List {
                dir,
                after,
                with_extents,
            } => self.list_files(*dir, after.as_deref(), *with_extents, capability),
            FileRead::Resolve { base, path } => self.file(Walk::new(*base, path), capability),
            FileRead::Object(path) => {
                self.object(Walk::new(path.base, &path.bucket), path, capability)
            }
        }
    }

    fn list_files(
        &self,
        dir: InodeId,
        after: Option<&[u8]>,
        with_extents: bool,
        capability: Capabilities<'_>,
    ) -> Result<ReadReply> {
        let mut contents = Vec::new();
        let mut has_remote = false;
        let describe = |inode, record: Option<InodeRecord>| {
            has_remote |= record.is_none();
            contents.push(match record {
                Some(link) if link.kind == FileKind::Symlink => {
                    Some(ListedContents::Target(link.target))
                }
                Some(file) if with_extents => self
                    .small_file(inode, &file, capability)?
                    .map(ListedContents::Extents),
                _ => None,
            });
            Ok(())
        };
        let page = self.entries(dir, after, LISTED_FILES_MAX as u32, true, describe)?;
        // A caller who may not search the directory gets only names.
        contents.resize(page.entries.len(), None);
        Ok(if has_remote {
            ReadReply::Border(Box::new(Border::Page { page, contents }))
        } else {
            ReadReply::Files(FileReply::Page { page, contents })
        })
    }

    /// Resolves a path, and includes the extents of a small file.
    pub(super) fn file(&self, walk: Walk<'_>, capability: Capabilities<'_>) -> Result<ReadReply> {
        let reached = self.walk(walk, Last::Follow)?;
        let reached = reached.then(|| Goal::File, |end| Ok(Reached::Here(end.at)))?;
        reached.reply(|at| {
            Ok(ReadReply::Files(FileReply::File {
                attr: self.attr(at.inode, &at.record)?,
                extents: self.small_file(at.inode, &at.record, capability)?,
            }))
        })
    }

    /// All extents of an inode, if it is a small file that the caller may read.
    pub(super) fn small_file(
        &self,
        inode: InodeId,
        file: &InodeRecord,
        capability: Capabilities<'_>,
    ) -> Result<Option<ExtentPage>> {
        // The count includes extents that a truncation has hidden, so it bounds the scan.
        let is_small = file.kind == FileKind::File
            && file.size <= LISTED_LEN_MAX
            && file.extents <= LISTED_EXTENTS_MAX as u64;
        if !is_small || !self.permits(inode, file, AccessMask::READ)? {
            return Ok(None);
        }
        let all = Span {
            start: 0,
            end: file.size,
        };
        let page = self.page(inode, file, (all, LISTED_EXTENTS_MAX), capability)?;
        // A listing has no space for staged data.
        let is_staged = |extent: &Extent| matches!(&extent.source, ExtentSource::Inline(bytes) if bytes.len() > INLINE_LEN_MAX);
        Ok(Some(page).filter(|page| !page.more && !page.extents.iter().any(is_staged)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::consistency::faults;
    use crate::testing::{World, inline, on_both, publish, refusal, root, user};
    use quarry_common::Code;
    use quarry_common::wire::meta::files::SharedContents;
    use quarry_common::wire::meta::{
        Attr, Caller, Contents, Op, OpReply, Publish, Read, SetAttr, View,
    };

    const ROOT: InodeId = InodeId::ROOT;

    fn ask(world: &World, caller: &Caller, view: View, read: FileRead) -> Result<FileReply> {
        match world.read(caller, Read::Files { view, read })? {
            ReadReply::Files(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    fn list(world: &World, who: &Caller, view: View, dir: InodeId) -> Vec<Option<ListedContents>> {
        let read = FileRead::List {
            dir,
            after: None,
            with_extents: true,
        };
        match ask(world, who, view, read).unwrap() {
            FileReply::Page { contents, .. } => contents,
            other => panic!("{other:?}"),
        }
    }

    fn set(world: &mut World, inode: InodeId, mode: Option<u16>, size: Option<u64>) -> Attr {
        let set = SetAttr {
            mode,
            size,
            ..SetAttr::default()
        };
        world.attr_of(&root(), Op::SetAttr { inode, set }).unwrap()
    }

    fn write(world: &mut World, inode: InodeId, offsets: impl Iterator<Item = u64>) -> Attr {
        let op = Op::CommitExtents {
            inode,
            extents: offsets.map(|at| inline(at, b"x")).collect(),
            receipts: Vec::new(),
            size: None,
            mtime: None,
        };
        world.attr_of(&root(), op).unwrap()
    }

    fn snapshot(world: &mut World, dir: InodeId) -> View {
        let name = b"s".to_vec();
        match world.op(&root(), Op::TakeSnapshot { dir, name }).unwrap() {
            OpReply::Snapshot(taken) => View::Snapshot { dir, at: taken.at },
            other => panic!("{other:?}"),
        }
    }

    fn file(parent: InodeId, name: &[u8]) -> Publish {
        match publish(parent, name, b"new") {
            Op::Publish(file) => file,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_small_files_that_the_caller_may_read_come_with_their_extents() {
        on_both(|world| {
            let ann = user(1000, &[1000]);
            let dir = world.mkdir(&root(), ROOT, "d", 0o755).unwrap().inode;
            let [plain, private, long, fragmented] =
                ["a", "b", "c", "d"].map(|name| world.put(dir, name, b"text").inode);
            set(world, private, Some(0o600), None);
            set(world, long, None, Some(LISTED_LEN_MAX + 1));
            write(world, fragmented, (5..25).map(|at| 2 * at));
            world.symlink(dir, "e", "b");
            let extents = Some(ListedContents::Extents(world.extents(plain)));
            let target = Some(ListedContents::Target(b"b".to_vec()));
            let expected = [extents, None, None, None, target];
            assert_eq!(list(world, &ann, View::Live, dir), expected);
            assert!(list(world, &root(), View::Live, dir)[1].is_some());

            let resolve = |caller: &Caller| {
                let (base, path) = (ROOT, b"/d/e".to_vec());
                match ask(world, caller, View::Live, FileRead::Resolve { base, path }).unwrap() {
                    FileReply::File { attr, extents } => (attr.inode, extents),
                    other => panic!("{other:?}"),
                }
            };
            assert_eq!(resolve(&ann), (private, None));
            assert_eq!(resolve(&root()), (private, Some(world.extents(private))));

            let then = snapshot(world, dir);
            write(world, plain, 0..1);
            let in_snapshot = Some(ListedContents::Extents(world.extents_of(then, plain)));
            assert_eq!(list(world, &ann, then, dir)[0], in_snapshot);
            assert_ne!(list(world, &ann, View::Live, dir)[0], in_snapshot);
            set(world, dir, Some(0o744), None);
            assert_eq!(list(world, &ann, View::Live, dir), vec![None; 5]);
        });
    }

    #[test]
    fn a_copy_has_the_contents_of_the_version_that_it_names() {
        on_both(|world| {
            let ann = user(1000, &[1000]);
            let dir = world.mkdir(&root(), ROOT, "d", 0o777).unwrap().inode;
            let copy = |view, source: &Attr| {
                let contents = Contents::Shared(SharedContents {
                    view,
                    inode: source.inode,
                    data_version: source.data_version,
                });
                Op::Publish(Publish {
                    contents,
                    ..file(dir, b"copy")
                })
            };
            let check = |world: &mut World, view, source: &Attr, expected: &ExtentPage| {
                let made = world.attr_of(&ann, copy(view, source)).unwrap();
                let found = world.extents(made.inode);
                assert_eq!(
                    (made.size, &found.extents),
                    (expected.size, &expected.extents)
                );
            };
            let first = world.put(dir, "source", b"text");
            let (inode, original) = (first.inode, world.extents(first.inode));
            check(world, View::Live, &first, &original);
            let then = snapshot(world, dir);
            write(world, inode, 10..12);
            // With a hole at the end, cut short, and empty.
            for size in [100, 2, 0] {
                let source = set(world, inode, None, Some(size));
                let expected = world.extents(inode);
                check(world, View::Live, &source, &expected);
            }
            // A snapshot splits an extent where it was later cut.
            let in_snapshot = world.extents_of(then, inode);
            assert_eq!(in_snapshot.size, original.size);
            check(world, then, &first, &in_snapshot);
            let outdated = world.op(&ann, copy(View::Live, &first));
            assert_eq!(refusal(outdated), Code::Changed);
            let private = set(world, inode, Some(0o600), None);
            let denied = world.op(&ann, copy(View::Live, &private));
            assert_eq!(refusal(denied), Code::AccessDenied);
            assert_eq!(world.lookup(dir, "copy").unwrap().size, 4);
            assert_eq!(faults(&*world.kv), Vec::<String>::new());
        });
    }

    #[test]
    fn a_path_is_resolved_with_the_callers_permissions_and_through_a_final_link() {
        on_both(|world| {
            let closed = world.mkdir(&root(), ROOT, "closed", 0o700).unwrap().inode;
            let open = world.mkdir(&root(), closed, "open", 0o777).unwrap().inode;
            world.symlink(ROOT, "link", "closed/open/f");
            let at = |path: &[u8]| Op::PublishPath(file(ROOT, path));
            assert_eq!(refusal(world.op(&root(), at(b"/link"))), Code::NotFound);
            let denied = world.op(&user(1000, &[1000]), at(b"/closed/open/f"));
            assert_eq!(refusal(denied), Code::AccessDenied);
            assert_eq!(
                refusal(world.op(&root(), at(b"/closed"))),
                Code::IsDirectory
            );
            for path in [&b"/closed/open/f"[..], b"/link"] {
                let made = world.attr_of(&root(), at(path)).unwrap();
                assert_eq!(world.lookup(open, "f").unwrap().inode, made.inode);
            }
            assert_eq!(world.lookup(ROOT, "link").unwrap().kind, FileKind::Symlink);
            assert_eq!(faults(&*world.kv), Vec::<String>::new());
        });
    }
}
