//! Resolves paths, with the semantics of path_resolution(7), as far as they stay in this shard.

#[cfg(test)]
mod tests;

use super::Reader;
use super::border::Reached;
use crate::engine::txn::stale;
use crate::format::access_mask::AccessMask;
use crate::format::records::InodeRecord;
use crate::format::text::quoted;
use crate::namespace::access::shown;
use quarry_common::ids::InodeId;
use quarry_common::limits::{PATH_LEN_MAX, SYMLINKS_MAX};
use quarry_common::wire::meta::border::{Goal, PathCursor};
use quarry_common::wire::meta::{Attr, FileKind, Resolved};
use quarry_common::{Code, Error, Result};
use std::borrow::Cow;

/// The longest that the rest of a path can become when symbolic links are expanded.
const EXPANDED_LEN_MAX: usize = (SYMLINKS_MAX as usize + 1) * PATH_LEN_MAX;

/// The current position of a path walk.
pub(super) struct Place {
    pub inode: InodeId,
    pub record: InodeRecord,
}

/// How the last name of a path is treated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Last {
    /// The name must exist; a symbolic link is followed.
    Follow,
    /// The name must exist; a symbolic link is the end, unless a slash follows it.
    Stay,
    /// The name need not exist; a symbolic link is the end.
    Parent,
}

impl Last {
    /// For a name that must exist.
    pub(super) fn existing(follow: bool) -> Last {
        if follow { Last::Follow } else { Last::Stay }
    }

    /// Whether a symbolic link is followed if `after` comes after its name.
    fn follows(self, after: &[u8]) -> bool {
        match self {
            _ if !is_only_slashes(after) => true,
            Last::Follow => true,
            Last::Stay => !after.is_empty(),
            Last::Parent => false,
        }
    }
}

/// A path and the progress along it.
pub(super) struct Walk<'a> {
    /// The path as the caller gave it.
    pub whole: &'a [u8],
    start: InodeId,
    /// The remote entry that led to `start`.
    entry: Option<&'a (Attr, Vec<u8>)>,
    rest: Cow<'a, [u8]>,
    links_left: u32,
}

impl<'a> Walk<'a> {
    /// A walk that starts at `base`, or at the root if the path is absolute.
    pub(super) fn new(base: InodeId, path: &'a [u8]) -> Walk<'a> {
        Walk {
            whole: path,
            start: if is_absolute(path) { InodeId::ROOT } else { base },
            entry: None,
            rest: Cow::Borrowed(path),
            links_left: SYMLINKS_MAX,
        }
    }

    /// Makes the walk fail where it would follow a symbolic link.
    pub(super) fn without_links(mut self) -> Walk<'a> {
        self.links_left = 0;
        self
    }

    /// A walk that another shard began.
    pub(super) fn resume(cursor: &'a PathCursor) -> Walk<'a> {
        Walk {
            whole: &cursor.path,
            start: cursor.at,
            entry: cursor.entry.as_ref(),
            rest: Cow::Borrowed(cursor.rest.as_slice()),
            links_left: cursor.links_left.min(SYMLINKS_MAX),
        }
    }

    fn check(&self) -> Result<()> {
        if self.whole.len() > PATH_LEN_MAX || self.rest.len() > EXPANDED_LEN_MAX {
            let text = format!(
                "a path of {} bytes is too long: the limit is {PATH_LEN_MAX}",
                self.whole.len().max(self.rest.len())
            );
            return Err(Error::new(Code::NameTooLong, text));
        }
        if self.rest.contains(&0) {
            Err(self.refusal(Code::Invalid, "a path cannot contain a NUL byte"))
        } else {
            Ok(())
        }
    }

    fn refusal(&self, code: Code, why: &str) -> Error {
        Error::new(code, format!("'{}': {why}", quoted(self.whole)))
    }

    fn not_a_directory(&self, record: &InodeRecord) -> Error {
        let why = format!("{} is not a directory", shown(record));
        self.refusal(Code::NotDirectory, &why)
    }

    /// Drops the first `len` bytes of the rest.
    fn advance(&mut self, len: usize) {
        match &mut self.rest {
            Cow::Borrowed(path) => *path = &path[len..],
            Cow::Owned(path) => {
                path.drain(..len);
            }
        }
    }

    /// Puts the target of a symbolic link in front of the rest.
    fn expand(&mut self, mut target: Vec<u8>) -> Result<()> {
        if self.links_left == 0 {
            let why = format!("the path passes through more than {SYMLINKS_MAX} symbolic links");
            return Err(self.refusal(Code::TooManySymlinks, &why));
        }
        self.links_left -= 1;
        // With its slash: a link before one must lead to a directory.
        target.extend_from_slice(&self.rest);
        self.rest = Cow::Owned(target);
        Ok(())
    }

    /// Refuses an entry that is not a directory if only slashes follow its name.
    fn check_slash(&self, name: &[u8], record: &InodeRecord) -> Result<()> {
        if !self.rest.is_empty() && is_only_slashes(&self.rest) && !record.is_directory() {
            let why = format!("'{}' is not a directory", quoted(name));
            return Err(self.refusal(Code::NotDirectory, &why));
        }
        Ok(())
    }

    /// Hands the walk over to the shard of `at`.
    fn stop<T>(self, at: InodeId, entry: Option<(Attr, Vec<u8>)>, last: Last) -> Reached<T> {
        Reached::Border(Box::new(PathCursor {
            path: self.whole.to_vec(),
            at,
            entry,
            rest: self.rest.into_owned(),
            links_left: self.links_left,
            goal: match last {
                Last::Follow => Goal::Resolve { follow: true },
                Last::Stay => Goal::Resolve { follow: false },
                Last::Parent => Goal::ResolveParent,
            },
        }))
    }
}

/// Where a walk has ended.
pub(super) struct End {
    pub at: Place,
    way: Way,
}

/// The last step of a walk.
#[allow(
    clippy::large_enum_variant,
    reason = "a box would cost every walk an allocation"
)]
enum Way {
    /// The walk has taken no step, or its last step was `.` or `..`.
    Unknown,
    /// A name in a directory of this shard.
    Entry(Place, Vec<u8>),
    /// A name in a directory of another shard.
    RemoteEntry(Attr, Vec<u8>),
    /// A last name that does not exist. The walk stands in its directory.
    Missing(Vec<u8>),
}

impl Reader<'_> {
    /// The last name of a path, its directory, and its inode.
    pub(super) fn resolve(&self, walk: Walk<'_>, last: Last) -> Result<Reached<Resolved>> {
        let End { at, way } = match self.walk(walk, last)? {
            Reached::Here(end) => end,
            Reached::Border(cursor) => return Ok(Reached::Border(cursor)),
        };
        let attr = self.attr(at.inode, &at.record)?;
        let (parent, name, attr) = match way {
            Way::Missing(name) => (attr, name, None),
            Way::Entry(dir, name) => (self.attr(dir.inode, &dir.record)?, name, Some(attr)),
            Way::RemoteEntry(dir, name) => (dir, name, Some(attr)),
            Way::Unknown => {
                let dir = self.parent(&at);
                let name = match at.record.removed_name() {
                    Some(_) => Vec::new(),
                    None => at.record.name,
                };
                let Some(record) = self.reachable(dir)? else {
                    let attr = Box::new(attr);
                    return Ok(Reached::at(dir, None, Goal::Child { name, attr }));
                };
                (self.attr(dir, &record)?, name, Some(attr))
            }
        };
        Ok(Reached::Here(Resolved { parent, name, attr }))
    }

    /// Follows a path to its end, or to the first inode of another shard.
    pub(super) fn walk(&self, mut walk: Walk<'_>, last: Last) -> Result<Reached<End>> {
        walk.check()?;
        let (inode, entry) = (walk.start, walk.entry);
        let Some(record) = self.named(inode)? else {
            return Ok(walk.stop(inode, entry.cloned(), last));
        };
        let mut at = Place { inode, record };
        let mut way = Way::Unknown;
        if let Some((dir, name)) = entry {
            // An inode with a remote entry has no other name, so its record shows whether the entry still exists.
            if at.record.parent != dir.inode || at.record.name != *name {
                return Err(stale(inode));
            }
            if at.record.kind == FileKind::Symlink && last.follows(&walk.rest) {
                let next = if is_absolute(&at.record.target) { InodeId::ROOT } else { dir.inode };
                walk.expand(at.record.target)?;
                return Ok(walk.stop(next, None, last));
            }
            walk.check_slash(name, &at.record)?;
            way = Way::RemoteEntry(dir.clone(), name.clone());
        }
        while let Some(step) = Step::next(&walk.rest) {
            if !at.record.is_directory() {
                return Err(walk.not_a_directory(&at.record));
            }
            self.check(at.inode, &at.record, AccessMask::SEARCH)
                .map_err(|error| error.context(format!("'{}'", quoted(walk.whole))))?;
            let name = step.name.to_vec();
            let end = step.end;
            let may_be_missing = step.is_last && last == Last::Parent;
            walk.advance(end);
            if name == b"." || name == b".." {
                if may_be_missing {
                    let why = "the path must end in a name, not in '.' or '..'";
                    return Err(walk.refusal(Code::Invalid, why));
                }
                if name == b".." {
                    let inode = self.parent(&at);
                    let Some(record) = self.reachable(inode)? else {
                        return Ok(walk.stop(inode, None, last));
                    };
                    at = Place { inode, record };
                }
                way = Way::Unknown;
                continue;
            }
            let Some(dentry) = self.dentry(at.inode, &at.record, &name)? else {
                if may_be_missing {
                    let way = Way::Missing(name);
                    return Ok(Reached::Here(End { at, way }));
                }
                let name = quoted(&name);
                let dir = shown(&at.record);
                let why = format!("there is no '{name}' in directory {dir}");
                return Err(walk.refusal(Code::NotFound, &why));
            };
            let inode = dentry.inode;
            let Some(record) = self.local(inode)? else {
                let dir = self.attr(at.inode, &at.record)?;
                return Ok(walk.stop(inode, Some((dir, name)), last));
            };
            if record.kind != FileKind::Symlink || !last.follows(&walk.rest) {
                walk.check_slash(&name, &record)?;
                way = Way::Entry(std::mem::replace(&mut at, Place { inode, record }), name);
                continue;
            }
            walk.expand(record.target.clone())?;
            if is_absolute(&record.target) {
                let inode = InodeId::ROOT;
                let root = self.named(inode).map_err(|error| {
                    let path = quoted(walk.whole);
                    let target = quoted(&record.target);
                    error.context(format!("'{path}' resolves to '{target}'"))
                })?;
                let Some(record) = root else {
                    return Ok(walk.stop(inode, None, last));
                };
                (at, way) = (Place { inode, record }, Way::Unknown);
            }
        }
        if walk.whole.ends_with(b"/") && !at.record.is_directory() {
            return Err(walk.not_a_directory(&at.record));
        }
        Ok(Reached::Here(End { at, way }))
    }

    /// The directory above. The root, an unnamed inode and a snapshot's directory are their own parents.
    fn parent(&self, at: &Place) -> InodeId {
        match &self.snapshot {
            Some(snapshot) if snapshot.dir == at.inode => at.inode,
            _ => at.record.parent,
        }
    }
}

fn is_absolute(path: &[u8]) -> bool {
    path.starts_with(b"/")
}

fn is_only_slashes(path: &[u8]) -> bool {
    path.iter().all(|byte| *byte == b'/')
}

/// The first name of a path.
struct Step<'a> {
    name: &'a [u8],
    /// Where the name ends in the path.
    end: usize,
    /// Whether no name follows.
    is_last: bool,
}

impl Step<'_> {
    fn next(path: &[u8]) -> Option<Step<'_>> {
        let start = path.iter().position(|byte| *byte != b'/')?;
        let len = path[start..].iter().position(|byte| *byte == b'/');
        let end = len.map_or(path.len(), |len| start + len);
        Some(Step {
            name: &path[start..end],
            end,
            is_last: is_only_slashes(&path[end..]),
        })
    }
}
