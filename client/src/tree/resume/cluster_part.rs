//! The part of an upload: a deleted file in the destination directory that shares the chunks uploaded so far.
//!
//! Undelete keeps it beyond the session, outside listings, quotas and snapshots, and purges it when it expires or
//! when disks fill up. Only the upload that created a part writes to it.

use super::prefix::Prefix;
use super::{SourceId, decode, encode, part_number};
use crate::client::Client;
use crate::client::files::unnamed::PART_PREFIX;
use crate::client::fsck::KnownLoss;
use crate::context::attr_of;
use crate::file::Reader;
use crate::meta::{expect_reply, unexpected};
use futures::future::try_join_all;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{FileOffset, InodeId, Uid, Version};
use quarry_common::wire::meta::{
    FileKind, Op, OpReply, Read, ReadReply, Removed, SetAttr, XattrMode,
};
use std::ops::Range;
use std::sync::Arc;

/// The least time for which a part is kept after its creation.
const KEPT_SECONDS: u32 = 24 * 60 * 60;

/// The extended attribute that describes a part's contents.
const RECORD: &[u8] = b"user.quarry.part";
const FORMAT: u64 = 1;

/// The extents that are probed concurrently. A probe transfers one block.
const PROBES_AT_ONCE: usize = 32;

/// A deleted file that holds the start of an upload.
#[derive(Clone, Copy)]
pub(super) struct Part {
    inode: InodeId,
    deleted_at: Version,
    /// The deleted directory that contains it, and the version of that deletion.
    holder: Option<(InodeId, Version)>,
}

/// The parts that one user has for one destination.
pub(super) struct Parts<'a> {
    client: &'a Client,
    dir: InodeId,
    name: Vec<u8>,
    owner: Uid,
    source: SourceId,
}

impl<'a> Parts<'a> {
    pub(super) fn new(
        client: &'a Client,
        (dir, name): (InodeId, &[u8]),
        owner: Uid,
        source: SourceId,
    ) -> Parts<'a> {
        let name = format!("{PART_PREFIX}{:016x}", part_number(owner.0, name));
        Parts {
            client,
            dir,
            name: name.into_bytes(),
            owner,
            source,
        }
    }

    pub(super) async fn list(&self) -> Result<Vec<Part>> {
        let mut parts = Vec::new();
        let part = |file: &Removed, holder| Part {
            inode: file.attr.inode,
            deleted_at: file.at,
            holder,
        };
        for entry in self.deleted_from(self.dir).await? {
            if entry.attr.kind == FileKind::Directory {
                let holder = Some((entry.attr.inode, entry.at));
                let files = self.deleted_from(entry.attr.inode).await?;
                parts.extend(files.iter().map(|file| part(file, holder)));
            } else {
                parts.push(part(&entry, None));
            }
        }
        Ok(parts)
    }

    /// Leaves out whatever another user could have written.
    async fn deleted_from(&self, dir: InodeId) -> Result<Vec<Removed>> {
        let mut found = self.client.removed_as(dir, &self.name).await?;
        found.retain(|Removed { attr, .. }| {
            attr.uid == self.owner && attr.mode & 0o077 == 0 && attr.links == 0
        });
        Ok(found)
    }

    /// Creates an empty part. Where the undelete period is too short, it lies in a deleted directory with its own.
    pub(super) async fn create(&self) -> Result<Part> {
        let reply = self.client.read(Read::Policy { dir: self.dir }).await?;
        let policy = expect_reply!(reply, ReadReply::Policy(policy) => policy, "a policy")?;
        let holder = if policy.undelete < KEPT_SECONDS {
            Some(self.make_holder().await?)
        } else {
            None
        };
        let parent = holder.unwrap_or(self.dir);
        let name = || self.name.clone();
        let mut ops = vec![
            Op::Create {
                parent,
                name: name(),
                mode: 0o600.into(),
                exclusive: true,
            },
            // Does nothing, but is refused at feature level 1, where a part could not be purged.
            Op::ReleaseUnnamed { inode: parent },
        ];
        ops.extend(holder.map(|dir| Op::SetUndelete {
            dir,
            seconds: Some(KEPT_SECONDS),
        }));
        ops.push(Op::Unlink {
            parent,
            name: name(),
        });
        ops.extend(holder.map(|_| Op::Rmdir {
            parent: self.dir,
            name: name(),
        }));
        let expectations = Vec::new();
        let reply = self.client.mutate(Op::List { expectations, ops }).await;
        if reply.is_err() && holder.is_some() {
            self.client.rmdir_in(self.dir, &self.name).await?;
        }
        let replies = expect_reply!(reply?, OpReply::List(replies) => replies, "a list")?;
        let created = replies.into_iter().next();
        let inode = attr_of(created.ok_or_else(|| unexpected("attributes"))?)?.inode;
        let found = self
            .list()
            .await?
            .into_iter()
            .find(|part| part.inode == inode);
        found.ok_or_else(purged)
    }

    async fn make_holder(&self) -> Result<InodeId> {
        let make = Op::MkdirInShard {
            parent: self.dir,
            name: self.name.clone(),
            mode: 0o700.into(),
            shard: self.dir.shard(),
        };
        let made = match self.client.mutate(make.clone()).await {
            // An upload was killed before it deleted its holder.
            Err(error) if error.code == Code::Exists => {
                self.client.rmdir_in(self.dir, &self.name).await?;
                self.client.mutate(make).await
            }
            made => made,
        };
        Ok(attr_of(made?)?.inode)
    }

    /// Extends a part of `len` bytes to `prefix`, with the chunks of the file `from`.
    pub(super) async fn extend(
        &self,
        part: Part,
        len: u64,
        from: InodeId,
        prefix: Prefix,
    ) -> Result<()> {
        self.share(from, part.inode, len..prefix.len).await?;
        let record = encode(&[
            FORMAT,
            self.source.0,
            part.deleted_at.0,
            prefix.len,
            prefix.crc,
        ]);
        self.client
            .set_xattr_inode(part.inode, RECORD, &record, XattrMode::Set)
            .await
    }

    /// Returns the prefix of this source that a part holds. One that has been undeleted since may have been edited, and
    /// holds nothing.
    pub(super) async fn contents(&self, part: Part) -> Result<Option<Prefix>> {
        let record = self.client.get_xattr_inode(part.inode, RECORD).await?;
        Ok(match decode(&record)[..] {
            [FORMAT, source, at, len, crc]
                if (source, at) == (self.source.0, part.deleted_at.0) =>
            {
                Some(Prefix { len, crc })
            }
            _ => None,
        })
    }

    /// Makes the empty file `to` share the first `len` bytes of a part.
    pub(super) async fn restore(&self, part: Part, len: u64, to: InodeId) -> Result<()> {
        self.probe(part.inode, len).await?;
        self.share(part.inode, to, 0..len).await
    }

    /// Checks that every chunk can still be read, because it or its disks may have been damaged since.
    async fn probe(&self, inode: InodeId, len: u64) -> Result<()> {
        let reader = Arc::new(Reader::new(
            self.client.clone(),
            inode,
            "the part of an earlier upload".to_owned(),
        )?);
        let known = Box::pin(KnownLoss::fetch(self.client)).await;
        Box::pin(known.check_prefix(self.client, &reader, inode, len)).await?;
        let mut at = 0;
        while at < len {
            let extents = self.client.extents(inode, FileOffset(at), len - at).await?;
            let ends = Vec::from_iter(extents.iter().map(|extent| extent.offset.0 + extent.len));
            at = ends.last().copied().unwrap_or(len);
            for ends in ends.chunks(PROBES_AT_ONCE) {
                let reads = ends.iter().map(|end| reader.read_at(end - 1, 1));
                // The reads have waited out an outage. The upload can still succeed on other disks.
                let read = try_join_all(Vec::from_iter(reads)).await;
                read.map_err(|error| Error::new(Code::Io, error.text))?;
            }
        }
        Ok(())
    }

    /// Appends a range of `from` to `to`.
    async fn share(&self, from: InodeId, to: InodeId, range: Range<u64>) -> Result<()> {
        let mut at = range.start;
        while at < range.end {
            match self
                .client
                .clone_range((from, at), (to, at), range.end - at)
                .await?
            {
                (len, Some(attr)) if attr.size == at + len => at += len,
                _ => return Err(purged()),
            }
        }
        Ok(())
    }

    /// Empties and purges a part of this upload. A file that is only purged keeps its chunks for another lease.
    pub(super) async fn discard(&self, part: Part) -> Result<()> {
        empty(self.client, part.inode).await?;
        self.purge(part).await
    }

    /// Purges a part without changing it, since its upload may still be running.
    pub(super) async fn purge(&self, part: Part) -> Result<()> {
        let purge = |dir, at| Op::PurgeRemoved {
            dir,
            name: self.name.clone(),
            at,
        };
        let ops = match part.holder {
            Some((holder, at)) => vec![purge(holder, part.deleted_at), purge(self.dir, at)],
            None => vec![purge(self.dir, part.deleted_at)],
        };
        let expectations = Vec::new();
        self.client
            .mutate(Op::List { expectations, ops })
            .await
            .map(drop)
    }
}

pub(super) async fn empty(client: &Client, inode: InodeId) -> Result<()> {
    let set = SetAttr {
        size: Some(0),
        ..SetAttr::default()
    };
    client.set_attr_inode(inode, set).await.map(drop)
}

fn purged() -> Error {
    Error::new(Code::Stale, "the part was purged")
}
