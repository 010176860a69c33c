//! Decides what becomes of a directory that has lost its last key.
//!
//! It is removed if the next put would create it again as it is. Otherwise it stays, and is hidden from object listings.

use super::Run;
use crate::engine::sharding::recorder;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::InodeRecord;
use crate::namespace::access::ownership;
use crate::namespace::acls;
use crate::ops::settings;
use crate::read::object::xattr_or_empty;
use quarry_common::Result;
use quarry_common::acl::{ACCESS, DEFAULT};
use quarry_common::ids::InodeId;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::object::{
    IMPLICIT, MARKER, METADATA_XATTR, OBJECT_XATTR, TAGS_XATTR,
};
use quarry_common::wire::meta::quota::Quota;
use quarry_common::wire::meta::settings::DirectorySettings;
use quarry_common::wire::meta::{FileKind, PLACEMENT_SPREAD, PLACEMENT_XATTR};

/// A directory that may be pruned.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub parent: InodeId,
    pub name: &'a [u8],
    pub dir: InodeId,
    /// The umask with which a put would create it again.
    pub umask: u16,
}

impl Run<'_, '_> {
    /// Removes or hides a directory if it is empty and was not put as an object. Returns whether it was removed.
    pub(super) fn prune(&mut self, candidate: Candidate<'_>) -> OpResult<bool> {
        let dir = candidate.dir;
        let record = self.txn.referred_inode(dir)?;
        if record.entries > 0 {
            recorder::record_occupied(self.txn, dir, record.entries);
            return Ok(false);
        }
        let mark = self.xattr(dir, OBJECT_XATTR)?;
        if self.txn.level() >= FeatureLevel::V3 {
            return Ok(mark != MARKER && self.remove_or_hide(candidate)?);
        }
        // Level 2 prunes only implicit directories, and only these settings keep one.
        let DirectorySettings {
            quota,
            undelete,
            schedules,
            redundancy: _,
            spreads: _,
        } = settings::of(self.txn.state(), dir, &record).map_err(OpError::Broken)?;
        let is_kept = quota != Quota::NONE || undelete.is_some() || !schedules.is_empty();
        Ok(mark == IMPLICIT
            && !is_kept
            && self.attempt(|run| run.rmdir(candidate.parent, candidate.name))?)
    }

    /// Takes an empty directory out of the object listings. Returns whether it was removed, which its snapshots or the
    /// caller's permissions can also prevent.
    pub(super) fn remove_or_hide(&mut self, candidate: Candidate<'_>) -> OpResult<bool> {
        let dir = candidate.dir;
        let above = self.txn.referred_inode(candidate.parent)?;
        let record = self.txn.referred_inode(dir)?;
        let is_plain = self.is_plain(candidate, &above, &record);
        if is_plain.map_err(OpError::Broken)?
            && self.attempt(|run| run.rmdir(candidate.parent, candidate.name))?
        {
            return Ok(true);
        }
        if self.xattr(dir, OBJECT_XATTR)? != IMPLICIT {
            // A directory that has no space for another attribute must not fail the delete.
            self.attempt(|run| run.attach(dir, &[], &[(OBJECT_XATTR, IMPLICIT)]))?;
        }
        Ok(false)
    }

    /// Whether a directory has no permissions, settings, extended attributes or shard of its own.
    fn is_plain(
        &self,
        candidate: Candidate<'_>,
        above: &InodeRecord,
        record: &InodeRecord,
    ) -> Result<bool> {
        let state = self.txn.state();
        let parent = candidate.parent;
        let dir = candidate.dir;
        let new = ownership(above).child(self.actor.caller, FileKind::Directory, 0o777);
        let inherited = acls::default(state, parent, above)?;
        let mut known_names_len = 0;
        for name in [OBJECT_XATTR, METADATA_XATTR, TAGS_XATTR, ACCESS, DEFAULT] {
            if !xattr_or_empty(state, dir, name)?.is_empty() {
                known_names_len += name.len() + 1;
            }
        }
        let access = acls::access(state, dir, record)?;
        let default = acls::default(state, dir, record)?;
        let has_usual_group = [new.gid, above.gid].contains(&record.gid);
        let is_as_from_mkdir = record.mode == new.masked(inherited.as_ref(), candidate.umask)
            && [new.uid, above.uid].contains(&record.uid)
            && has_usual_group
            && default == inherited
            && access == inherited.filter(|acl| !acl.is_a_mode());
        let has_usual_permissions =
            match self.shared((parent, above), record.uid, candidate.umask)? {
                None => is_as_from_mkdir,
                Some(shared) if shared.default.is_some() && is_as_from_mkdir => true,
                // A directory that is closed to the other writers stays, or the next put would open it.
                Some(shared) => {
                    (record.mode, access, default) == (shared.mode, shared.access, shared.default)
                        && shared.gid.map_or(has_usual_group, |gid| gid == record.gid)
                }
            };
        Ok(has_usual_permissions
            && record.xattr_names_len as usize == known_names_len
            && settings::of(state, dir, record)?.is_empty()
            && (dir.shard() == parent.shard()
                || xattr_or_empty(state, parent, PLACEMENT_XATTR)? == PLACEMENT_SPREAD))
    }

    /// Makes a change unless it is refused, and returns whether it was made.
    fn attempt<T>(&mut self, change: impl FnOnce(&mut Self) -> OpResult<T>) -> OpResult<bool> {
        let mark = self.txn.mark();
        match change(self) {
            Ok(_) => Ok(true),
            Err(OpError::Refused(_)) => {
                self.txn.roll_back(mark);
                Ok(false)
            }
            Err(broken) => Err(broken),
        }
    }
}
