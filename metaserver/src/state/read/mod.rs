//! Answers reads from one consistent view of the state, with POSIX permission checks.

mod directory;
pub mod extents;
mod files;
mod gateway;
mod key_listing;
pub(crate) mod object;
mod open;
mod path;
mod removed;
mod snapshots;
pub mod usage;
mod xattr;

use super::access::{self, AccessMask, shown};
use super::acls;
use super::history::{self, AtSnapshot};
use super::keys;
use super::locks;
use super::records::{DentryRecord, Flags, InodeRecord};
use super::text::quoted;
use super::txn::{attr, load, stale};
use crate::kv::{Family, KvRead};
use quarry_common::ids::{ChunkId, InodeId, PoolId, Version};
use quarry_common::limits::{NAME_LEN_MAX, PAGE_ENTRIES_MAX};
use quarry_common::token::Capability;
use quarry_common::wire::meta::{Attr, Caller, FileKind, Read, ReadReply, Resolved, View};
use quarry_common::{Code, Error, Result};

/// Answers one read. `capability` makes the right to read a chunk, for extents.
///
/// Errors are those of POSIX, or of the backing of the state.
pub fn read(
    state: &dyn KvRead,
    caller: &Caller,
    read: &Read,
    capability: &dyn Fn(PoolId, ChunkId) -> Capability,
) -> Result<ReadReply> {
    match read.view() {
        View::Live => Reader {
            state,
            caller,
            snapshot: None,
        }
        .answer(read, capability),
        View::Snapshot { dir, at } => {
            history::find(state, dir, at)?;
            // What it has open is open as it is now.
            let caller = Caller {
                opened: Vec::new(),
                ..caller.clone()
            };
            let snapshot = Snapshot { state, dir, at };
            Reader {
                state: &AtSnapshot::new(state, at),
                caller: &caller,
                snapshot: Some(snapshot),
            }
            .answer(read, capability)
        }
    }
}

/// What [`resolve`] looks for at the end of a path.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PathEnd {
    /// An inode that exists. `follow` applies to a final symbolic link.
    Existing { follow: bool },
    /// The last name, which need not exist, and its directory.
    Name,
}

/// Resolves an absolute path in the live tree.
pub(crate) fn resolve(
    state: &dyn KvRead,
    caller: &Caller,
    path: &[u8],
    end: PathEnd,
) -> Result<Resolved> {
    let reader = Reader {
        state,
        caller,
        snapshot: None,
    };
    match end {
        PathEnd::Existing { follow } => reader.resolve(InodeId::ROOT, path, follow),
        PathEnd::Name => reader.resolve_parent(InodeId::ROOT, path),
    }
}

/// The snapshot that is being read.
struct Snapshot<'a> {
    /// The state as it is.
    state: &'a dyn KvRead,
    dir: InodeId,
    at: Version,
}

/// The attributes of those inodes that exist.
///
/// # Errors
/// Of the backing of the state.
pub fn attrs(state: &dyn KvRead, inodes: &[InodeId]) -> Result<Vec<Attr>> {
    let mut attrs = Vec::with_capacity(inodes.len());
    for inode in inodes {
        let found = load::<InodeRecord>(state, Family::Inodes, &keys::inode(*inode))?;
        if let Some(record) = found.filter(|record| !record.flags.has(Flags::PURGED)) {
            attrs.push(attr(state, *inode, &record)?);
        }
    }
    Ok(attrs)
}

/// Reads one view of the state on behalf of one caller.
struct Reader<'a> {
    state: &'a dyn KvRead,
    caller: &'a Caller,
    snapshot: Option<Snapshot<'a>>,
}

impl Reader<'_> {
    fn answer(
        &self,
        read: &Read,
        capability: &dyn Fn(PoolId, ChunkId) -> Capability,
    ) -> Result<ReadReply> {
        match read {
            Read::Resolve {
                base, path, follow, ..
            } => self.resolve(*base, path, *follow).map(ReadReply::Resolved),
            Read::ResolveParent { base, path, .. } => {
                self.resolve_parent(*base, path).map(ReadReply::Resolved)
            }
            Read::Lookup { parent, name, .. } => self.lookup(*parent, name).map(ReadReply::Attr),
            Read::Stat { inodes, .. } => self.stat(inodes).map(ReadReply::Attrs),
            Read::List {
                dir,
                after,
                limit,
                with_attrs,
                ..
            } => self
                .list(*dir, after.as_deref(), *limit, *with_attrs, |_, _| Ok(()))
                .map(ReadReply::Page),
            Read::ReadLink { inode, .. } => self.read_link(*inode).map(ReadReply::Bytes),
            Read::GetXattr { inode, name, .. } => {
                self.get_xattr(*inode, name).map(ReadReply::Bytes)
            }
            Read::ListXattr { inode, .. } => self.list_xattrs(*inode).map(ReadReply::Names),
            Read::Extents {
                inode, offset, len, ..
            } => self
                .extents(*inode, *offset, *len, capability)
                .map(ReadReply::Extents),
            Read::Usage { dir, .. } => self.usage(*dir),
            Read::Paths { base, inodes, .. } => self.paths(*base, inodes).map(ReadReply::Paths),
            Read::Blocker {
                inode,
                session,
                lock,
                ..
            } => {
                let file = self.inode(*inode)?;
                let acl = acls::access(self.state, *inode, &file)?;
                access::check_lock(self.caller, &file, acl.as_ref())?;
                let held = locks::held(self.state, *inode, lock.kind)?;
                let blocker = locks::blocker(&held, (*session, lock.owner), &lock.held());
                Ok(ReadReply::Blocker(blocker.map(|lock| lock.told())))
            }
            Read::Open { inode, want, .. } => self.open(*inode, *want),
            Read::Snapshots { dir, after } => self.snapshots(*dir, *after),
            Read::Touched {
                dir,
                older,
                newer,
                after,
            } => self.touched(*dir, (*older, *newer), after.as_deref()),
            Read::SnapshotUsage { dir } => self.snapshot_usage(*dir),
            Read::Removed { dir, after } => self.removed(*dir, after.as_ref()),
            Read::Policy { dir } => self.policy(*dir),
            Read::Schedules { dir } => self.schedules(*dir),
            Read::Gateway { read, .. } => self.gateway(read).map(ReadReply::Gateway),
            Read::Files { read, .. } => self.files(read, capability).map(ReadReply::Files),
            Read::Settled { dir } => self.settled(*dir),
        }
    }

    /// An inode that the caller names. `Stale` if it is gone, or not in the snapshot.
    fn inode(&self, inode: InodeId) -> Result<InodeRecord> {
        if let Some(Snapshot { state, dir, at }) = self.snapshot
            && !history::is_held(state, (dir, at), inode, &mut 0)?
        {
            return Err(stale(inode).context("in the snapshot"));
        }
        self.found(inode)
    }

    /// An inode to which another record leads. `Stale` if it is gone.
    fn found(&self, inode: InodeId) -> Result<InodeRecord> {
        let found = load::<InodeRecord>(self.state, Family::Inodes, &inode.0.to_be_bytes())?;
        let found = found.filter(|record| !record.flags.has(Flags::PURGED));
        found.ok_or_else(|| stale(inode))
    }

    /// A directory. `Stale`, `NotDirectory`.
    fn directory(&self, inode: InodeId) -> Result<InodeRecord> {
        let record = self.inode(inode)?;
        if !record.is_directory() {
            let text = format!("{} ({inode}) is not a directory", shown(&record));
            return Err(Error::new(Code::NotDirectory, text));
        }
        Ok(record)
    }

    fn permits(&self, inode: InodeId, record: &InodeRecord, want: AccessMask) -> Result<bool> {
        let acl = acls::access(self.state, inode, record)?;
        Ok(access::permits(self.caller, record, acl.as_ref(), want))
    }

    /// Refuses with `AccessDenied` what the caller may not do with an inode.
    fn check(&self, inode: InodeId, record: &InodeRecord, want: AccessMask) -> Result<()> {
        let acl = acls::access(self.state, inode, record)?;
        access::check(self.caller, record, acl.as_ref(), want)
    }

    fn attr(&self, inode: InodeId, record: &InodeRecord) -> Result<Attr> {
        attr(self.state, inode, record)
    }

    /// What a name leads to in a directory that the caller may search.
    fn dentry(
        &self,
        parent: InodeId,
        record: &InodeRecord,
        name: &[u8],
    ) -> Result<Option<DentryRecord>> {
        self.check(parent, record, AccessMask::SEARCH)?;
        if name.len() > NAME_LEN_MAX {
            let text = format!(
                "a name of {} bytes is too long: the limit is {NAME_LEN_MAX}",
                name.len()
            );
            return Err(Error::new(Code::NameTooLong, text));
        }
        load(self.state, Family::Dentries, &keys::dentry(parent, name))
    }

    fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr> {
        let record = self.directory(parent)?;
        let dentry = self.dentry(parent, &record, name)?;
        let not_found = || {
            let text = format!(
                "there is no '{}' in directory {}",
                quoted(name),
                shown(&record)
            );
            Error::new(Code::NotFound, text)
        };
        let inode = dentry.ok_or_else(not_found)?.inode;
        self.attr(inode, &self.found(inode)?)
    }

    fn stat(&self, inodes: &[InodeId]) -> Result<Vec<Result<Attr>>> {
        if inodes.len() > PAGE_ENTRIES_MAX {
            let text = format!(
                "too many inodes in one stat request: {}, the limit is {PAGE_ENTRIES_MAX}",
                inodes.len()
            );
            return Err(Error::new(Code::TooBig, text));
        }
        let mut attrs = Vec::with_capacity(inodes.len());
        for inode in inodes {
            attrs.push(match self.inode(*inode) {
                Ok(record) => Ok(self.attr(*inode, &record)?),
                Err(error) if error.code == Code::Stale => Err(error),
                Err(error) => return Err(error),
            });
        }
        Ok(attrs)
    }

    fn read_link(&self, inode: InodeId) -> Result<Vec<u8>> {
        let record = self.inode(inode)?;
        if record.kind != FileKind::Symlink {
            let text = format!("{} ({inode}) is not a symbolic link", shown(&record));
            return Err(Error::new(Code::Invalid, text));
        }
        Ok(record.target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::testing::{World, refusal, root, user};

    #[test]
    fn a_stat_answers_for_each_inode_by_itself() {
        let mut world = World::in_memory();
        let file = world.create(&root(), InodeId::ROOT, "a", 0o644).unwrap();
        let stat = |inodes: Vec<InodeId>| {
            world.read(
                &user(5, &[]),
                Read::Stat {
                    view: View::Live,
                    inodes,
                },
            )
        };
        let ReadReply::Attrs(attrs) = stat(vec![InodeId(999), file.inode]).unwrap() else {
            panic!("no attributes")
        };
        assert_eq!(attrs[0].as_ref().unwrap_err().code, Code::Stale);
        assert_eq!(attrs[1].as_ref().unwrap(), &file);
        assert_eq!(refusal(stat(vec![file.inode; 4097])), Code::TooBig);
    }

    #[test]
    fn a_lookup_needs_a_directory_that_may_be_searched() {
        let mut world = World::in_memory();
        let dir = world
            .mkdir(&root(), InodeId::ROOT, "d", 0o700)
            .unwrap()
            .inode;
        let file = world.create(&root(), dir, "a", 0o644).unwrap();
        let lookup = |caller: &Caller, parent, name: &[u8]| {
            world.read(
                caller,
                Read::Lookup {
                    view: View::Live,
                    parent,
                    name: name.to_vec(),
                },
            )
        };
        assert_eq!(
            lookup(&root(), dir, b"a").unwrap(),
            ReadReply::Attr(file.clone())
        );
        assert_eq!(refusal(lookup(&root(), dir, b"b")), Code::NotFound);
        assert_eq!(
            refusal(lookup(&user(5, &[]), dir, b"a")),
            Code::AccessDenied
        );
        assert_eq!(
            refusal(lookup(&root(), file.inode, b"a")),
            Code::NotDirectory
        );
        assert_eq!(
            refusal(lookup(&root(), dir, &[b'x'; 256])),
            Code::NameTooLong
        );
    }
}
