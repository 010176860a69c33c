//! The requests about single inodes that open files depend on: attributes, open-file tokens and range clones.

use super::RequestContext;
use crate::meta::{expect_reply, unexpected};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{FileOffset, InodeId};
use quarry_common::task::BoxFuture;
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::{Attr, CloneRange, Op, OpReply, Read, ReadReply, SetAttr};

/// Extracts the attributes from a mutation's reply.
pub(crate) fn attr_of(reply: OpReply) -> Result<Attr> {
    expect_reply!(reply, OpReply::Attr(attr) | OpReply::Made { attr, .. } => attr, "attributes")
}

impl RequestContext {
    /// Returns the attributes of an inode, from the metadata cache if possible.
    pub async fn stat_inode(&self, inode: InodeId) -> Result<Attr> {
        if self.snapshot_view.is_none()
            && let Some(attr) = self.shared.shards.cache_of(inode).attr(inode)
        {
            return Ok(attr);
        }
        let mut attrs = self.stat_inodes(&[inode]).await?;
        attrs.pop().unwrap_or_else(|| Err(unexpected("attributes")))
    }

    /// Fetches the attributes of several inodes, with one request per shard.
    pub async fn stat_inodes(&self, inodes: &[InodeId]) -> Result<Vec<Result<Attr>>> {
        let read = Read::Stat {
            view: self.view(),
            inodes: inodes.to_vec(),
        };
        let reply = self.read(read).await?;
        expect_reply!(reply, ReadReply::Attrs(attrs) if attrs.len() == inodes.len() => attrs, "attributes")
    }

    /// Sets attributes of an inode.
    pub async fn set_attr_inode(&self, inode: InodeId, set: SetAttr) -> Result<Attr> {
        let sets_atime = set.atime.is_some();
        let done = attr_of(self.submit(Op::SetAttr { inode, set }).await?);
        if sets_atime {
            self.shared.access_times.forget(inode);
        }
        done
    }

    /// Clones as much of a range as one mutation allows, and returns the length cloned.
    #[inline(never)]
    pub fn clone_range(
        &self,
        (from, from_offset): (InodeId, u64),
        (to, to_offset): (InodeId, u64),
        len: u64,
    ) -> BoxFuture<'_, Result<(u64, Option<Attr>)>> {
        Box::pin(async move {
            if from.shard() != to.shard() {
                let text = format!(
                    "files in shards {} and {} cannot share chunks: copy the data instead",
                    from.shard(),
                    to.shard()
                );
                return Err(Error::new(Code::CrossDevice, text));
            }
            let size = self.stat_inode(from).await?.size;
            let mut len = len.min(size.saturating_sub(from_offset));
            while len > 0 {
                let range = CloneRange {
                    view: self.view(),
                    from,
                    from_offset: FileOffset(from_offset),
                    len,
                    to,
                    to_offset: FileOffset(to_offset),
                };
                match self.with_view(None).submit(Op::Clone(range)).await {
                    Ok(reply) => return Ok((len, Some(attr_of(reply)?))),
                    // The range has more extents than one mutation allows.
                    Err(error) if error.code == Code::TooBig && len > 1 => len /= 2,
                    Err(error) => return Err(error),
                }
            }
            Ok((0, None))
        })
    }

    /// Checks access to an inode (`want` holds access(2) bits), and returns its attributes and an open-file token.
    pub(crate) async fn open_token(
        &self,
        inode: InodeId,
        want: u8,
    ) -> Result<(Attr, Option<OpenFileToken>)> {
        let view = self.view();
        let reply = self.read(Read::Open { view, inode, want }).await?;
        expect_reply!(reply, ReadReply::Opened { attr, opening } => (attr, opening), "the result of an open request")
    }

    /// Renews all of this context's tokens, since the local clock cannot tell when they expire by the leader's. A token
    /// that cannot be renewed stays valid until it expires.
    pub async fn renew_tokens(&self) {
        for OpenFileToken { inode, may, .. } in self.tokens.all() {
            match self.open_token(inode, may).await {
                Ok((_, Some(new))) => self.tokens.add(new),
                Ok((_, None)) => {}
                Err(error) if error.code == Code::Stale => {}
                Err(error) => tracing::warn!(%inode, %error, "cannot renew the open-file token"),
            }
        }
    }
}
