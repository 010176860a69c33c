//! Keeps a shared directory shared at every depth, from feature level 4.
//!
//! S3 clients do not see directories, and cannot set their permissions. So a directory that a put creates can be written
//! by those who may write its parent. Existing directories never change.

use super::Run;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::InodeRecord;
use crate::namespace::acls;
use quarry_common::Result;
use quarry_common::acl::{ACCESS, Acl, DEFAULT, Entry, Whose};
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::permissions::ACL_LEN_MAX;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{NewMode, Op};

const READ_SEARCH: u16 = 0o5;
const WRITE_SEARCH: u16 = 0o3;
const SET_GID: u16 = 0o2000;
const STICKY: u16 = 0o1000;

/// The permissions of a new directory in a shared one.
pub(super) struct Shared {
    pub mode: u16,
    /// `None` for the usual group of a new directory.
    pub gid: Option<Gid>,
    pub access: Option<Acl>,
    pub default: Option<Acl>,
}

/// The entries of a list with its mask applied, and without the mask.
fn effective(acl: &Acl) -> Vec<Entry> {
    let mask = acl.mask();
    let apply = |&Entry { whose, may }: &Entry| match whose {
        Whose::Mask => None,
        Whose::Owner | Whose::Other => Some(Entry { whose, may }),
        _ => Some(Entry {
            whose,
            may: may & mask,
        }),
    };
    acl.entries().iter().filter_map(apply).collect()
}

fn has_other_writers(entries: &[Entry]) -> bool {
    let writes =
        |entry: &Entry| entry.whose != Whose::Owner && entry.may & WRITE_SEARCH == WRITE_SEARCH;
    entries.iter().any(writes)
}

/// Adds an entry for the owner of the parent if another user's directory would give that owner less.
fn keep_owner(entries: &mut Vec<Entry>, above: &InodeRecord, creator: Uid) {
    let whose = Whose::User(above.uid);
    let may = (above.mode >> 6) & 0o7;
    if creator != above.uid
        && entries.iter().all(|entry| entry.whose != whose)
        && entries.iter().any(|entry| entry.may & may != may)
    {
        entries.push(Entry { whose, may });
    }
}

/// Builds an ACL, with `mask` if it has a named user or group.
fn with_mask(mut entries: Vec<Entry>, mask: u16) -> Result<Acl> {
    if entries
        .iter()
        .any(|entry| matches!(entry.whose, Whose::User(_) | Whose::NamedGroup(_)))
    {
        entries.push(Entry {
            whose: Whose::Mask,
            may: mask,
        });
    }
    Acl::from_entries(entries)
}

impl Run<'_, '_> {
    /// The permissions of a directory that `creator` adds to `parent`, or `None` if those of `mkdir` apply.
    pub(super) fn shared(
        &self,
        (parent, above): (InodeId, &InodeRecord),
        creator: Uid,
        umask: u16,
    ) -> Result<Option<Shared>> {
        if self.txn.level() < FeatureLevel::V4 {
            return Ok(None);
        }
        let state = self.txn.state();
        let default = acls::default(state, parent, above)?;
        let mut entries = match &default {
            Some(default) => effective(default),
            None => effective(
                &acls::access(state, parent, above)?.unwrap_or_else(|| Acl::of_mode(above.mode)),
            ),
        };
        if !has_other_writers(&entries) {
            return Ok(None);
        }
        keep_owner(&mut entries, above, creator);
        let (acl, flags, gid) = match &default {
            // A default list is an explicit choice, to which only the owner is added.
            Some(default) => (
                with_mask(entries, (default.mode() >> 3) & 0o7)?,
                SET_GID,
                None,
            ),
            None => {
                let mut mask = 0;
                for entry in &mut entries {
                    // As in an unshared bucket, the directories above decide who may read.
                    entry.may |= READ_SEARCH & !umask;
                    match entry.whose {
                        Whose::Owner => entry.may = 0o7,
                        Whose::Other => {}
                        _ => mask |= entry.may,
                    }
                }
                (with_mask(entries, mask)?, SET_GID | STICKY, Some(above.gid))
            }
        };
        Ok((acl.to_bytes().len() <= ACL_LEN_MAX).then(|| Shared {
            mode: acl.mode() | (above.mode & flags),
            gid,
            default: default.map(|_| acl.clone()),
            access: (!acl.is_a_mode()).then_some(acl),
        }))
    }

    /// Creates a directory on the way to a key.
    pub(super) fn make_directory(
        &mut self,
        parent: InodeId,
        name: &[u8],
        umask: u16,
    ) -> OpResult<InodeId> {
        let above = self.txn.referred_inode(parent)?;
        let shared = self.shared((parent, &above), self.actor.caller.uid, umask);
        let shared = shared.map_err(OpError::Broken)?;
        let (bits, umask) = shared
            .as_ref()
            .map_or((0o777, umask), |shared| (shared.mode, 0));
        let name = name.to_vec();
        let mode = NewMode { bits, umask };
        let made = super::attr_of(self.op(Op::Mkdir { parent, name, mode })?)?;
        if let Some(shared) = shared {
            if let Some(gid) = shared.gid.filter(|gid| *gid != made.gid) {
                self.set_group(made.inode, gid)?;
            }
            if let Some(access) = shared.access {
                let default = shared.default.map(|acl| acl.to_bytes()).unwrap_or_default();
                self.attach(
                    made.inode,
                    &[],
                    &[(ACCESS, &access.to_bytes()), (DEFAULT, &default)],
                )?;
            }
        }
        Ok(made.inode)
    }
}
