//! Lists the entries that can be undeleted, and reports a directory's undelete period.

use super::Reader;
use crate::format::access_mask::AccessMask;
use crate::format::keys;
use crate::format::records::Record;
use crate::format::removed_record::RemovedRecord;
use crate::namespace::undelete;
use quarry_common::Result;
use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::{Policy, ReadReply, Removed};
use quarry_metaserver_store::{Family, after_prefix, try_scan};
use std::ops::ControlFlow;

/// The limit on names per reply.
pub const PAGE: usize = 1_000;

impl Reader<'_> {
    /// The removed names of a directory whose inodes are in this shard.
    pub(super) fn removed(
        &self,
        dir: InodeId,
        after: Option<&(Vec<u8>, Version)>,
    ) -> Result<ReadReply> {
        let from = match after {
            Some((name, at)) => [&keys::removed(dir, name, *at)[..], &[0]].concat(),
            None => keys::inode(dir),
        };
        let to = after_prefix(&keys::inode(dir));
        let mut found = Vec::new();
        try_scan(
            self.state,
            Family::Removed,
            &from,
            to.as_deref(),
            |key, value| {
                let (_, name, at) = keys::parse_removed(key)?;
                found.push((name.to_vec(), at, RemovedRecord::from_bytes(value)?));
                Ok(if found.len() < PAGE {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                })
            },
        )?;
        let mut listed = Vec::with_capacity(found.len());
        for (name, at, removed) in found {
            let record = self.found(removed.inode)?;
            listed.push(Removed {
                name,
                at,
                named_at: removed.named_at,
                until: removed.until,
                attr: self.attr(removed.inode, &record)?,
            });
        }
        Ok(ReadReply::Removed(listed))
    }

    /// The effective undelete period of a directory that the caller may search.
    pub(super) fn policy(&self, dir: InodeId) -> Result<ReadReply> {
        let record = self.directory(dir)?;
        self.check(dir, &record, AccessMask::SEARCH)?;
        let (undelete, undelete_from) = undelete::period(self.state, dir)?;
        Ok(ReadReply::Policy(Policy {
            undelete,
            undelete_from,
        }))
    }
}
