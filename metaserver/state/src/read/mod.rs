//! Answers reads from one consistent view of the state, with POSIX permission checks.

mod border;
#[doc(hidden)]
pub mod census;
mod changed_ranges;
mod directory;
pub mod extents;
mod files;
mod gateway;
mod inode_paths;
mod key_listing;
#[doc(hidden)]
pub mod object;
mod open;
mod owners;
pub mod part;
mod path;
mod quota;
mod removed;
mod settings;
mod snapshots;
pub mod usage;
mod xattr;

use crate::engine::history::{self, AtSnapshot};
use crate::engine::txn::{attr, load, shard_of, stale};
use crate::format::access_mask::AccessMask;
use crate::format::keys;
use crate::format::records::{DentryRecord, Flags, InodeRecord};
use crate::format::text::quoted;
use crate::namespace::access::{self, shown};
use crate::namespace::acls;
use crate::namespace::confinement::{self, Reach};
use crate::namespace::subtrees;
use crate::sessions::locks;
use border::{Reached, in_other_shard};
use path::{Last, Walk};
use quarry_common::ids::{ChunkId, InodeId, PoolId, Version};
use quarry_common::limits::{NAME_LEN_MAX, PAGE_ENTRIES_MAX, SHARDS_MAX};
use quarry_common::token::Capability;
use quarry_common::wire::meta::border::Goal;
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::{Attr, Caller, FileKind, Read, ReadReply, Resolved, View};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead};
use std::borrow::Cow;

/// Issues the right to read a chunk.
type Capabilities<'a> = &'a dyn Fn(PoolId, ChunkId) -> Capability;

/// Answers one read from this shard's state. `capability` issues the read capabilities for extents. For a directory
/// that other shards shadow, the answer may be only this shard's [`part`].
///
/// Errors are those of POSIX, or of the store. `CrossDevice` means that the read names an inode of another shard.
pub fn read(
    state: &dyn KvRead,
    caller: &Caller,
    read: &Read,
    capability: &dyn Fn(PoolId, ChunkId) -> Capability,
) -> Result<ReadReply> {
    in_view(state, caller, read.view(), |reader| {
        reader.answer(read, capability)
    })
}

/// Calls `answer` with a reader of the live tree or of a snapshot.
fn in_view(
    state: &dyn KvRead,
    caller: &Caller,
    view: View,
    answer: impl FnOnce(&Reader<'_>) -> Result<ReadReply>,
) -> Result<ReadReply> {
    let View::Snapshot { dir, at } = view else {
        return answer(&Reader {
            state,
            caller,
            snapshot: None,
        });
    };
    history::find(state, dir, at)?;
    let caller = subtrees::throughout_snapshot(state, caller, dir)?;
    answer(&Reader {
        state: &AtSnapshot::new(state, at),
        caller: &caller,
        snapshot: Some(Snapshot { state, dir, at }),
    })
}

/// Whether a caller may search a directory of this shard, whatever its ancestors allow.
#[doc(hidden)]
pub fn may_search(state: &dyn KvRead, caller: &Caller, dir: InodeId) -> Result<bool> {
    let reader = Reader {
        state,
        caller,
        snapshot: None,
    };
    reader.permits(dir, &reader.found(dir)?, AccessMask::SEARCH)
}

/// The expected end of a path in [`resolve`].
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub enum PathEnd {
    /// An inode that exists. `follow` applies to a final symbolic link.
    Existing { follow: bool },
    /// The last name, which need not exist, and its directory.
    Name,
    /// Like [`PathEnd::Name`], but a symbolic link before the last name fails with `TooManySymlinks`.
    Direct,
}

/// Resolves an absolute path in the live tree. Fails with `CrossDevice` if it leads through another shard.
#[doc(hidden)]
pub fn resolve(state: &dyn KvRead, caller: &Caller, path: &[u8], end: PathEnd) -> Result<Resolved> {
    let reader = Reader {
        state,
        caller,
        snapshot: None,
    };
    let walk = Walk::new(InodeId::ROOT, path);
    let (walk, last) = match end {
        PathEnd::Existing { follow } => (walk, Last::existing(follow)),
        PathEnd::Name => (walk, Last::Parent),
        PathEnd::Direct => (walk.without_links(), Last::Parent),
    };
    reader.resolve(walk, last)?.here()
}

/// The snapshot that is being read.
struct Snapshot<'a> {
    /// The live state.
    state: &'a dyn KvRead,
    dir: InodeId,
    at: Version,
}

/// The attributes of those inodes that exist in this shard.
///
/// # Errors
/// The state cannot be read.
pub fn attrs(state: &dyn KvRead, inodes: &[InodeId]) -> Result<Vec<Attr>> {
    let mut attrs = Vec::with_capacity(inodes.len());
    for inode in inodes {
        let found = load::<InodeRecord>(state, Family::Inodes, &keys::inode(*inode))?;
        let found = found.filter(|record| !record.is_shadow());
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
    fn answer(&self, read: &Read, capability: Capabilities<'_>) -> Result<ReadReply> {
        match read {
            Read::Resolve {
                base, path, follow, ..
            } => self.resolved(Walk::new(*base, path), Last::existing(*follow)),
            Read::ResolveParent { base, path, .. } => {
                self.resolved(Walk::new(*base, path), Last::Parent)
            }
            Read::Lookup { parent, name, .. } => self
                .lookup(*parent, name)?
                .reply(|attr| Ok(ReadReply::Attr(attr))),
            Read::Stat { inodes, .. } => self.stat(inodes).map(ReadReply::Attrs),
            Read::List {
                dir,
                after,
                limit,
                with_attrs,
                ..
            } => self.list(*dir, after.as_deref(), *limit, *with_attrs),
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
            Read::Paths { base, inodes, .. } => self.paths(*base, inodes, false),
            Read::Blocker {
                inode,
                session,
                lock,
                ..
            } => {
                let file = self.inode(*inode)?;
                self.check_inside(*inode, &file, AccessMask(0))?;
                let acl = acls::access(self.state, *inode, &file)?;
                access::check_lock(&*self.caller_at(*inode)?, &file, acl.as_ref())?;
                let held = locks::held(self.state, *inode, lock.kind)?;
                let blocker = locks::blocker(&held, (*session, lock.owner), &lock.held());
                Ok(ReadReply::Blocker(blocker.map(|lock| lock.told())))
            }
            Read::Open { inode, want, .. } => self.open(*inode, *want),
            Read::Usage { dir, .. }
            | Read::Touched { dir, .. }
            | Read::SnapshotUsage { dir }
            | Read::Removed { dir, .. } => {
                self.check(*dir, &self.directory(*dir)?, AccessMask::READ)?;
                self.part(read)
            }
            Read::Snapshots { dir, .. } => {
                self.check(*dir, &self.directory(*dir)?, AccessMask::SEARCH)?;
                self.part(read)
            }
            Read::Settled { dir } => {
                self.check_inside(*dir, &self.directory(*dir)?, AccessMask::SEARCH)?;
                self.part(read)
            }
            Read::Settings { dirs, .. } => self.settings(dirs),
            Read::ChangedRanges {
                other,
                inode,
                offset,
                ..
            } => self.changed_ranges(*other, *inode, offset.0),
            Read::Owners { tasks, .. } => self.owners(tasks).map(ReadReply::Owners),
            Read::Redundancies => self.redundancies(),
            Read::Policy { dir } => self.policy(*dir),
            Read::Quotas { dir } => self.quotas(*dir),
            Read::AllQuotas { after } => self.all_quotas(*after),
            Read::Schedules { dir } => self.schedules(*dir),
            Read::Gateway { read, .. } => self.gateway(read),
            Read::Files { read, .. } => self.files(read, capability),
            Read::Border { read, .. } => self.border(read, capability),
        }
    }

    fn resolved(&self, walk: Walk<'_>, last: Last) -> Result<ReadReply> {
        let reached = self.resolve(walk, last)?;
        reached.reply(|resolved| Ok(ReadReply::Resolved(resolved)))
    }

    /// An inode that the caller names, or `None` if it is in another shard. `Stale` if it is gone, or not in the
    /// snapshot.
    fn named(&self, inode: InodeId) -> Result<Option<InodeRecord>> {
        if let Some(Snapshot { state, dir, at }) = self.snapshot
            && !history::is_held(state, (dir, at), inode, &mut 0)?
        {
            // The root is in no snapshot but its own, whichever shard is asked.
            if inode != InodeId::ROOT && self.is_foreign(inode)? {
                return Ok(None);
            }
            return Err(stale(inode).context("in the snapshot"));
        }
        self.reachable(inode)
    }

    fn reach(&self, inode: InodeId) -> Result<Reach> {
        confinement::reach(self.state, self.caller, inode)
    }

    /// Like [`Reader::local`], and `Stale` for an inode that is out of a machine's reach.
    fn reachable(&self, inode: InodeId) -> Result<Option<InodeRecord>> {
        let record = self.local(inode)?;
        if record.is_some() && self.reach(inode)? == Reach::Outside {
            return Err(confinement::outside(Code::Stale));
        }
        Ok(record)
    }

    /// An inode to which another record leads, or `None` if it is in another shard. `Stale` if it is gone.
    fn local(&self, inode: InodeId) -> Result<Option<InodeRecord>> {
        match load::<InodeRecord>(self.state, Family::Inodes, &inode.0.to_be_bytes())? {
            Some(record) if record.is_shadow() => Ok(None),
            Some(record) if !record.flags.has(Flags::PURGED) => Ok(Some(record)),
            None if self.is_foreign(inode)? => Ok(None),
            _ => Err(stale(inode)),
        }
    }

    fn is_foreign(&self, inode: InodeId) -> Result<bool> {
        let shard = inode.shard();
        Ok(u64::from(shard.0) < SHARDS_MAX as u64 && shard != shard_of(self.state)?)
    }

    /// Like [`Reader::named`], and `CrossDevice` for an inode of another shard.
    fn inode(&self, inode: InodeId) -> Result<InodeRecord> {
        self.named(inode)?.ok_or_else(|| in_other_shard(inode))
    }

    /// Like [`Reader::local`], and `CrossDevice` for an inode of another shard.
    fn found(&self, inode: InodeId) -> Result<InodeRecord> {
        self.local(inode)?.ok_or_else(|| in_other_shard(inode))
    }

    /// Loads a directory. Fails with `Stale` or `NotDirectory`.
    fn directory(&self, inode: InodeId) -> Result<InodeRecord> {
        let record = self.inode(inode)?;
        if !record.is_directory() {
            let text = format!("{} ({inode}) is not a directory", shown(&record));
            return Err(Error::new(Code::NotDirectory, text));
        }
        Ok(record)
    }

    fn caller_at(&self, inode: InodeId) -> Result<Cow<'_, Caller>> {
        subtrees::caller_at(self.state, self.caller, inode)
    }

    fn permits(&self, inode: InodeId, record: &InodeRecord, want: AccessMask) -> Result<bool> {
        if self.reach(inode)? != Reach::Inside {
            return Ok(false);
        }
        let acl = acls::access(self.state, inode, record)?;
        Ok(access::permits(
            &*self.caller_at(inode)?,
            record,
            acl.as_ref(),
            want,
        ))
    }

    /// Fails with `AccessDenied` unless the caller has the requested access to an inode.
    fn check(&self, inode: InodeId, record: &InodeRecord, want: AccessMask) -> Result<()> {
        if want.0 & !AccessMask::SEARCH.0 == 0 && self.is_above(inode)? {
            return Ok(());
        }
        self.check_inside(inode, record, want)
    }

    fn is_above(&self, dir: InodeId) -> Result<bool> {
        Ok(self.caller.has_claim(Claim::Through(dir)) && self.reach(dir)? == Reach::Above)
    }

    /// Whether the caller is a machine with several directories, and `dir` is above them. It then sees the names that lead there.
    fn may_list_above(&self, dir: InodeId) -> Result<bool> {
        let mut dirs = (self.caller.claims()).filter(|claim| matches!(claim, Claim::Within(_)));
        Ok(dirs.nth(1).is_some() && self.is_above(dir)?)
    }

    fn leads_inside(&self, inode: InodeId) -> bool {
        let claims = [Claim::Within(inode), Claim::Through(inode)];
        claims.into_iter().any(|claim| self.caller.has_claim(claim))
    }

    /// Like [`Reader::check`], without the right of a machine to pass through the ancestors of its directories.
    fn check_inside(&self, inode: InodeId, record: &InodeRecord, want: AccessMask) -> Result<()> {
        if self.reach(inode)? != Reach::Inside {
            return Err(confinement::outside(Code::AccessDenied));
        }
        let acl = acls::access(self.state, inode, record)?;
        access::check(&*self.caller_at(inode)?, record, acl.as_ref(), want)
    }

    fn attr(&self, inode: InodeId, record: &InodeRecord) -> Result<Attr> {
        attr(self.state, inode, record)
    }

    /// The entry of a name, in a directory that the caller must be allowed to search.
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
        let found: Option<DentryRecord> =
            load(self.state, Family::Dentries, &keys::dentry(parent, name))?;
        let leads_inside = |found: &DentryRecord| self.leads_inside(found.inode);
        if self.is_above(parent)? && !found.as_ref().is_some_and(leads_inside) {
            return Err(
                confinement::outside(Code::AccessDenied).context(format!("'{}'", quoted(name)))
            );
        }
        Ok(found)
    }

    fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Reached<Attr>> {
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
        let Some(found) = self.local(inode)? else {
            let entry = (self.attr(parent, &record)?, name.to_vec());
            return Ok(Reached::at(inode, Some(entry), Goal::Lookup));
        };
        self.attr(inode, &found).map(Reached::Here)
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
    use crate::testing::{World, refusal, root, user};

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
