//! Applies a change at a path without symbolic links, with the rules of HDFS.

use super::Run;
use super::paths::{check_not_root, if_present, not_found};
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::format::text::quoted;
use crate::read::PathEnd;
use quarry_common::wire::meta::direct::{Change, DirectOp, keeping_set_group_id, parent_mode};
use quarry_common::wire::meta::{FileKind, LeaseOp, NewMode, Op, OpReply, Resolved};
use quarry_common::{Code, byte_path};

/// Resolves the path and runs the change as ordinary operations, which check the permissions.
pub fn run_direct(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &DirectOp) -> OpResult<OpReply> {
    let mut run = Run::new(txn, actor);
    let path = op.path.as_slice();
    match &op.change {
        Change::Create {
            mode,
            parents,
            replace,
            layout,
            holder,
            call,
        } => {
            let place = run.place_for_file(path, *parents)?;
            return run.op(Op::Lease(LeaseOp::Create {
                parent: place.parent.inode,
                name: place.name,
                mode: *mode,
                replace: *replace,
                layout: Some(*layout),
                holder: holder.clone(),
                call: *call,
            }));
        }
        Change::Mkdir { mode, parents } => return run.ensure_directory(path, *mode, *parents),
        Change::Rename { to, replace } => {
            let source = run.walk(path, PathEnd::Direct)?;
            let target = run.walk(to, PathEnd::Direct)?;
            if !replace && target.attr.is_some() {
                return Err(refusal(Code::Changed, to, "exists"));
            }
            check_not_root(path)?;
            check_not_root(to)?;
            run.rename_found((path, source), (to, target))?;
        }
        Change::Remove(what) => {
            check_not_root(path)?;
            let found = run.walk(path, PathEnd::Direct)?;
            run.remove_found(path, Some(found), *what, false)?;
        }
        Change::SetAttr(set) => {
            let old = (run.entry_unless_link(path)?.attr)
                .filter(|old| matches!(old.kind, FileKind::File | FileKind::Directory))
                .ok_or_else(|| not_found(path))?;
            let inode = old.inode;
            let set = keeping_set_group_id(set, &old);
            run.op(Op::SetAttr { inode, set })?;
        }
    }
    Ok(OpReply::Nothing)
}

fn refusal(code: Code, path: &[u8], why: &str) -> OpError {
    OpError::refused(code, format!("'{}' {why}", quoted(path)))
}

fn directory_of(path: &[u8]) -> &[u8] {
    byte_path::split(path).map_or(b"/", |(directory, _)| directory)
}

impl Run<'_, '_> {
    fn entry_unless_link(&mut self, path: &[u8]) -> OpResult<Resolved> {
        let entry = self.walk(path, PathEnd::Direct)?;
        match entry.attr.as_ref().map(|attr| attr.kind) {
            Some(FileKind::Symlink) => {
                Err(refusal(Code::TooManySymlinks, path, "is a symbolic link"))
            }
            _ => Ok(entry),
        }
    }

    fn place_for_file(&mut self, path: &[u8], parents: bool) -> OpResult<Resolved> {
        let place = match self.entry_unless_link(path) {
            Err(OpError::Refused(error)) if parents && error.code == Code::NotFound => {
                let mut nearest = directory_of(path);
                // The limit on the effort of walks ends this loop for any path.
                let mode = loop {
                    nearest = directory_of(nearest);
                    if let Some(found) = self.stat(nearest, false)? {
                        break found.mode & 0o777;
                    }
                };
                self.make_parents(path, mode.into())?
            }
            found => found?,
        };
        match place.attr.as_ref().map(|old| old.kind) {
            None | Some(FileKind::File) => Ok(place),
            Some(_) => Err(refusal(Code::Exists, path, "is not a regular file")),
        }
    }

    /// The walk that follows the creation refuses a path with links, which undoes the whole command.
    fn make_parents(&mut self, path: &[u8], mode: NewMode) -> OpResult<Resolved> {
        self.mkdir_all(directory_of(path), parent_mode(mode))?;
        self.entry_unless_link(path)
    }

    fn ensure_directory(&mut self, path: &[u8], mode: NewMode, parents: bool) -> OpResult<OpReply> {
        let found = self.entry_unless_link(path);
        let entry = if parents {
            if_present(found)?.map_or_else(|| self.make_parents(path, mode), Ok)?
        } else {
            found?
        };
        match entry.attr {
            Some(old) if old.kind == FileKind::Directory => Ok(OpReply::Attr(old)),
            Some(_) => Err(refusal(Code::Exists, path, "is not a directory")),
            None => {
                let parent = entry.parent.inode;
                let name = entry.name;
                self.op(Op::Mkdir { parent, name, mode })?;
                Ok(OpReply::Nothing)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::Action;
    use crate::testing::consistency::faults;
    use crate::testing::{World, root, user};
    use quarry_common::ids::InodeId;
    use quarry_common::wire::meta::{CallKey, Layout, Removal, SetAttr};

    fn direct(path: &str, change: Change) -> Op {
        let path = path.into();
        Op::Direct(Box::new(DirectOp { path, change }))
    }

    fn rename(to: &str) -> Change {
        let (to, replace) = (to.into(), false);
        Change::Rename { to, replace }
    }

    #[test]
    fn no_change_passes_a_link_or_a_closed_directory() {
        let mut world = World::in_memory();
        for level in 2..=4 {
            world.act(Action::RaiseFeatureLevel(level)).unwrap();
        }
        let dir = world
            .mkdir(&root(), InodeId::ROOT, "d", 0o700)
            .unwrap()
            .inode;
        let link = Op::Symlink {
            parent: InodeId::ROOT,
            name: b"link".to_vec(),
            target: b"d".to_vec(),
            mtime: None,
        };
        world.op(&root(), link).unwrap();
        let (mode, parents) = (NewMode::from(0o777), true);
        let create = Change::Create {
            mode,
            parents,
            replace: true,
            layout: Layout {
                block_size: 512,
                replication: 3,
            },
            holder: "h".to_owned(),
            call: CallKey([1; 20]),
        };
        for (rest, change) in [
            ("a/f", create),
            ("b/c", Change::Mkdir { mode, parents }),
            ("a/f", Change::SetAttr(SetAttr::default())),
            ("a/f", rename("/d/g")),
            ("a", Change::Remove(Removal::Tree)),
        ] {
            let op = |top: &str| direct(&format!("/{top}/{rest}"), change.clone());
            assert_eq!(
                world.op(&root(), op("link")).unwrap_err().code,
                Code::TooManySymlinks
            );
            assert_eq!(
                world.op(&user(5, &[5]), op("d")).unwrap_err().code,
                Code::AccessDenied
            );
            world.op(&root(), op("d")).unwrap();
        }
        for (path, change, code) in [
            ("/d/g", rename("/link/h"), Code::TooManySymlinks),
            (
                "/link",
                Change::SetAttr(SetAttr::default()),
                Code::TooManySymlinks,
            ),
            (
                "/x/../link/y/z",
                Change::Mkdir { mode, parents },
                Code::TooManySymlinks,
            ),
            ("/d/g", Change::Mkdir { mode, parents }, Code::Exists),
            ("/d/g", rename("/"), Code::Changed),
            ("/", Change::Remove(Removal::Tree), Code::Invalid),
        ] {
            assert_eq!(
                world.op(&root(), direct(path, change)).unwrap_err().code,
                code,
                "{path}"
            );
        }
        world
            .op(&root(), direct("/link", Change::Remove(Removal::Tree)))
            .unwrap();
        assert_eq!(world.names(dir), ["b", "g"]);
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    }
}
