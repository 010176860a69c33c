//! In-doubt resolution: after the reply to a publish was lost, checks whether the file at the name is the one that was
//! published. Publishing again instead could replace a newer file from another client.

use super::publish::{Destination, PublishOptions};
use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ChunkId, FileOffset, InodeId};
use quarry_common::token::Receipt;
use quarry_common::wire::meta::{
    Attr, Contents, Extent, ExtentSource, FileKind, NewExtent, Read, ReadReply, Source,
};

/// The result of looking up the published name.
enum Found {
    Ours(Attr),
    Another,
    Nothing,
}

impl Client {
    /// Resolves a publish that failed with `error` and an unknown outcome.
    ///
    /// # Errors
    /// `UnknownOutcome` if the name does not refer to the published file. The message says what to do.
    pub(super) async fn resolve_in_doubt(
        &self,
        to: Destination<'_>,
        options: &PublishOptions,
        contents: &Contents,
        error: Error,
    ) -> Result<Attr> {
        let advice = match self.find(to, options, contents).await {
            Ok(Found::Ours(attr)) => return Ok(attr),
            Ok(Found::Another) => {
                "the name refers to another file, which may be newer: check it before you store this one again"
                    .to_owned()
            }
            Ok(Found::Nothing) => "no file has that name: store it again".to_owned(),
            Err(failed) => {
                format!("check whether it exists before you store it again ({failed})")
            }
        };
        let text = format!(
            "cannot tell whether the file was stored: {advice}: {}",
            error.text
        );
        Err(Error::new(Code::UnknownOutcome, text))
    }

    async fn find(
        &self,
        to: Destination<'_>,
        options: &PublishOptions,
        contents: &Contents,
    ) -> Result<Found> {
        let found = match to {
            Destination::Name(parent, name) => self.lookup(parent, name).await,
            Destination::Path(path) => self.stat(path).await,
        };
        let attr = match found {
            Err(error) if error.code == Code::NotFound => return Ok(Found::Nothing),
            found => found?,
        };
        if attr.kind != FileKind::File {
            return Ok(Found::Another);
        }
        let is_ours = match contents {
            Contents::Unnamed(inode) => attr.inode == *inode,
            // A copy has no chunks of its own that would identify it.
            Contents::Shared(_) => false,
            Contents::Extents {
                size,
                extents,
                receipts,
            } => match first_chunk(extents, receipts) {
                // Only this upload wrote that chunk.
                Some((extent, chunk)) => {
                    let found = self.extents(attr.inode, extent.offset, extent.len).await?;
                    found.iter().any(|extent| chunk_of(extent) == Some(chunk))
                }
                // Without chunks, a file that is identical in every respect is equivalent.
                None if is_like(&attr, *size, options) => {
                    let found = self.extents(attr.inode, FileOffset(0), *size).await?;
                    are_same(&found, extents)
                }
                None => false,
            },
        };
        Ok(if is_ours { Found::Ours(attr) } else { Found::Another })
    }

    /// Returns the first page of extents of a range. One page holds as many extents as one mutation can publish.
    pub(crate) async fn extents(
        &self,
        inode: InodeId,
        offset: FileOffset,
        len: u64,
    ) -> Result<Vec<Extent>> {
        let read = Read::Extents {
            view: self.view(),
            inode,
            offset,
            len,
        };
        let reply = self.read(read).await?;
        expect_reply!(reply, ReadReply::Extents(page) => page.extents, "extents")
    }
}

fn first_chunk<'a>(
    extents: &'a [NewExtent],
    receipts: &[Receipt],
) -> Option<(&'a NewExtent, ChunkId)> {
    extents.iter().find_map(|extent| match extent.source {
        Source::Chunk { receipt, .. } => Some((extent, receipts.get(receipt as usize)?.chunk)),
        Source::Inline(_) | Source::Hole | Source::Punch => None,
    })
}

fn chunk_of(extent: &Extent) -> Option<ChunkId> {
    match extent.source {
        ExtentSource::Chunk { chunk, .. } => Some(chunk),
        ExtentSource::Inline(_) => None,
    }
}

fn is_like(attr: &Attr, size: u64, options: &PublishOptions) -> bool {
    attr.size == size
        && options.mtime.is_none_or(|mtime| mtime == attr.mtime)
        // Inherited ACLs change the requested mode and extended attributes.
        && (attr.has_acl
            || (options.mode.keeps_access() || attr.mode == options.mode.masked())
                && attr.has_xattrs != options.xattrs.is_empty())
}

/// Returns whether all extents are inline and equal.
fn are_same(found: &[Extent], published: &[NewExtent]) -> bool {
    let same = |(found, published): (&Extent, &NewExtent)| match (&found.source, &published.source)
    {
        (ExtentSource::Inline(found_bytes), Source::Inline(bytes)) => {
            found.offset == published.offset && found_bytes == bytes
        }
        _ => false,
    };
    found.len() == published.len() && found.iter().zip(published).all(same)
}
