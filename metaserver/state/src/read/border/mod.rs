//! Stops reads at the inodes of other shards, and continues those that other shards have stopped.

#[cfg(test)]
mod tests;

use super::path::{Last, Walk};
use super::{Capabilities, Reader};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::border::{Border, BorderRead, Goal, PathCursor};
use quarry_common::wire::meta::{Attr, ReadReply, Resolved};
use quarry_common::{Code, Error, Result};

/// The result of a walk, or the place in another shard at which it continues.
pub(super) enum Reached<T> {
    Here(T),
    Border(Box<PathCursor>),
}

impl<T> Reached<T> {
    /// The walk has no path left, and its goal is at an inode of another shard.
    pub(super) fn at(inode: InodeId, entry: Option<(Attr, Vec<u8>)>, goal: Goal) -> Reached<T> {
        Reached::Border(Box::new(PathCursor {
            path: Vec::new(),
            at: inode,
            entry,
            rest: Vec::new(),
            links_left: 0,
            goal,
        }))
    }

    /// Passes a result on to the next stage of a read. A walk that stopped gets the goal that includes that stage.
    pub(super) fn then<U>(
        self,
        goal: impl FnOnce() -> Goal,
        next: impl FnOnce(T) -> Result<Reached<U>>,
    ) -> Result<Reached<U>> {
        match self {
            Reached::Here(found) => next(found),
            Reached::Border(mut cursor) => {
                cursor.goal = goal();
                Ok(Reached::Border(cursor))
            }
        }
    }

    /// The reply to a client.
    pub(super) fn reply(self, reply: impl FnOnce(T) -> Result<ReadReply>) -> Result<ReadReply> {
        match self {
            Reached::Here(found) => reply(found),
            Reached::Border(cursor) => Ok(ReadReply::Border(Box::new(Border::Path(cursor)))),
        }
    }

    /// The result, for a caller that cannot continue in another shard. Fails with `CrossDevice`.
    pub(super) fn here(self) -> Result<T> {
        match self {
            Reached::Here(found) => Ok(found),
            Reached::Border(cursor) => Err(in_other_shard(cursor.at)),
        }
    }
}

/// The error for an inode that this shard does not own.
pub(super) fn in_other_shard(inode: InodeId) -> Error {
    let text = format!("inode {inode} is in metadata shard {}", inode.shard());
    Error::new(Code::CrossDevice, text)
}

impl Reader<'_> {
    pub(super) fn border(
        &self,
        read: &BorderRead,
        capability: Capabilities<'_>,
    ) -> Result<ReadReply> {
        match read {
            BorderRead::Path(cursor) => self.resume(cursor, capability),
            BorderRead::Paths { base, dirs } => self.paths(*base, dirs, true),
            BorderRead::KeyEntries { inodes, xattr } => {
                self.key_entries(inodes, xattr).map(ReadReply::KeyEntries)
            }
        }
    }

    fn resume(&self, cursor: &PathCursor, capability: Capabilities<'_>) -> Result<ReadReply> {
        let walk = Walk::resume(cursor);
        match &cursor.goal {
            Goal::Resolve { follow } => self.resolved(walk, Last::existing(*follow)),
            Goal::ResolveParent => self.resolved(walk, Last::Parent),
            Goal::Child { name, attr } => Ok(ReadReply::Resolved(Resolved {
                parent: self.attr_at(walk)?,
                name: name.clone(),
                attr: Some(Attr::clone(attr)),
            })),
            Goal::Lookup => self.attr_at(walk).map(ReadReply::Attr),
            Goal::File => self.file(walk, capability),
            Goal::Object(path) => self.object(walk, path, capability),
            Goal::ObjectEntry { may_add, kind } => {
                let Some((dir, _)) = &cursor.entry else {
                    let text = "the search for an object continues without its directory";
                    return Err(Error::new(Code::Invalid, text));
                };
                let attr = self.attr_at(walk)?;
                let object = self.is_object(&attr, *kind)?.then_some(&attr);
                self.object_reply(dir.inode, *may_add, object, capability)
            }
            Goal::Describe(detail) => self.description(walk, *detail),
            Goal::Keys(query) => self.list_keys(walk, query),
        }
    }

    /// The attributes of the inode at which a walk continues.
    fn attr_at(&self, walk: Walk<'_>) -> Result<Attr> {
        let at = self.walk(walk, Last::Stay)?.here()?.at;
        self.attr(at.inode, &at.record)
    }
}
