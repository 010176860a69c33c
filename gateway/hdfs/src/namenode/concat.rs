//! Concatenates files atomically by sharing their chunks. No data moves, except from a source in another shard.
//!
//! Blocks are only ranges of a file here, so the sources may have any length, block size and directory.

use super::{links, once, paths};
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use crate::proto::*;
use crate::writes;
use quarry_common::ids::{FileOffset, InodeId};
use quarry_common::limits::{FILE_LEN_MAX, LIST_NAMES_MAX, LIST_OPS_MAX};
use quarry_common::wire::meta::{
    Attr, CloneRange, Expectation, Op, RenameMode, SetAttr, View, XattrMode,
};
use quarry_common::{Code, Error};
use std::collections::HashSet;

/// The final command has an operation for each source and one for the target.
const SOURCES_MAX: usize = LIST_NAMES_MAX - 1;

/// A closed file and its name.
struct Part {
    parent: InodeId,
    name: Vec<u8>,
    attr: Attr,
    /// Where its bytes start in the result.
    offset: u64,
}

impl Part {
    fn unlink(&self) -> Op {
        Op::Unlink {
            parent: self.parent,
            name: self.name.clone(),
        }
    }

    fn clone_into(&self, target: InodeId) -> Op {
        Op::Clone(CloneRange {
            view: View::Live,
            from: self.attr.inode,
            from_offset: FileOffset(0),
            len: self.attr.size,
            to: target,
            to_offset: FileOffset(self.offset),
        })
    }

    /// Fails if the file is written, renamed or removed meanwhile.
    fn unchanged(&self) -> Expectation {
        Expectation::Inode {
            inode: self.attr.inode,
            modified_at: self.attr.modified_at,
        }
    }
}

pub(super) async fn concat(call: &Call, request: ConcatRequest) -> Result<ConcatResponse> {
    if once::is_repeated(call).await? {
        return Ok(ConcatResponse {});
    }
    let parts = find_parts(call, &request).await?;
    let joined = match append_sources(call, &parts).await {
        Err(error) if matches!(error.code, Code::TooBig | Code::CrossDevice) => {
            replace_target(call, &parts).await
        }
        joined => joined,
    };
    let doing = format!("cannot concatenate to {}", request.trg);
    joined.map_err(|error| RemoteError::from(error).context(doing))?;
    Ok(ConcatResponse {})
}

/// Returns the target, followed by the sources.
async fn find_parts(call: &Call, request: &ConcatRequest) -> Result<Vec<Part>> {
    let invalid = |text: String| Class::IllegalArgument.error(format!("concat: {text}"));
    if !(1..=SOURCES_MAX).contains(&request.srcs.len()) {
        return Err(invalid(format!("give 1 to {SOURCES_MAX} source files")));
    }
    let mut parts = Vec::new();
    let mut seen = HashSet::new();
    let mut offset = 0;
    for shown in std::iter::once(&request.trg).chain(&request.srcs) {
        let path = paths::live_path(call, shown).await?;
        let found = paths::if_present(links::resolve_file(&call.client, &path).await)?;
        let found = found.ok_or_else(|| paths::not_found(shown))?;
        let attr = found.attr.ok_or_else(|| paths::not_found(shown))?;
        paths::ensure_file(shown, &attr)?;
        if !seen.insert(attr.inode) {
            return Err(invalid(format!("{shown} is given twice, or is the target")));
        }
        match writes::ensure_closed(call, shown, attr.inode).await {
            Err(error) if error.class == Class::AlreadyBeingCreated => {
                return Err(invalid(format!("{shown} is under construction")));
            }
            closed => closed?,
        }
        let end = attr.size.saturating_add(offset);
        if end > FILE_LEN_MAX {
            return Err(invalid(format!("the result exceeds {FILE_LEN_MAX} bytes")));
        }
        parts.push(Part {
            parent: found.parent.inode,
            name: found.name,
            attr,
            offset,
        });
        offset = end;
    }
    Ok(parts)
}

/// Does all in one command. Fails with `TooBig` if there are too many sources or extents for that, and with
/// `CrossDevice` if the files are in several shards.
async fn append_sources(call: &Call, parts: &[Part]) -> Result<(), Error> {
    let target = parts[0].attr.inode;
    let sources = &parts[1..];
    if 2 * sources.len() > LIST_OPS_MAX {
        return Err(Error::new(Code::TooBig, "too many sources for one command"));
    }
    let mut ops = Vec::new();
    for source in sources {
        ops.extend([source.clone_into(target), source.unlink()]);
    }
    once::apply(call, parts.iter().map(Part::unchanged).collect(), ops).await
}

/// Assembles the result in a new file over many commands, and swaps that in with one.
async fn replace_target(call: &Call, parts: &[Part]) -> Result<(), Error> {
    let client = &call.client;
    let target = &parts[0];
    if target.attr.links > 1 || (target.attr.uid != call.caller.uid && !call.caller.superuser) {
        let text = "a concatenation of this size, or across shards, replaces the target, which must be \
                    yours and have no hard links: use fewer or smaller sources";
        return Err(Error::new(Code::NotPermitted, text));
    }
    let temporary = client.create_unnamed(target.parent, 0o600).await?;
    let name = format!(".quarry-concat-{}", temporary.inode).into_bytes();
    let named = async {
        assemble(call, parts, &temporary).await?;
        client.link_in(temporary.inode, target.parent, &name).await
    };
    if let Err(error) = named.await {
        // Otherwise it ends with the session.
        let _ = client.release_unnamed(target.parent, temporary.inode).await;
        return Err(error);
    }
    // A command that only moves and removes names may have ten times as many operations.
    let mut ops = vec![Op::Rename {
        from: target.parent,
        from_name: name.clone(),
        to: target.parent,
        to_name: target.name.clone(),
        mode: RenameMode::Replace,
    }];
    ops.extend(parts[1..].iter().map(Part::unlink));
    let swapped = once::apply(call, parts.iter().map(Part::unchanged).collect(), ops).await;
    // The name is still there after a failure, and if another attempt of this call was first.
    match client.unlink_in(target.parent, &name).await {
        Err(error) if error.code != Code::NotFound => {
            tracing::warn!(%error, "cannot remove the temporary file of a concatenation");
        }
        _ => {}
    }
    swapped
}

/// Gives `temporary` the contents of all parts and the attributes of the target.
async fn assemble(call: &Call, parts: &[Part], temporary: &Attr) -> Result<(), Error> {
    let client = &call.client;
    let target = &parts[0].attr;
    for part in parts {
        let mut done = 0;
        while done < part.attr.size {
            let from = (part.attr.inode, done);
            let to = (temporary.inode, part.offset + done);
            match client.copy_range(from, to, part.attr.size - done).await? {
                0 => return Err(Error::new(Code::Changed, "a source was truncated")),
                len => done += len,
            }
        }
    }
    client.remove_inherited_acls(temporary).await?;
    let mut xattrs = client.xattrs_inode(target, |_| true).await?;
    // An ACL sets the mode, which may take away the permission to set the others.
    xattrs.sort_by_key(|(name, _)| name.starts_with(b"system."));
    for (name, value) in xattrs {
        client
            .set_xattr_inode(temporary.inode, &name, &value, XattrMode::Set)
            .await?;
    }
    let set = SetAttr {
        mode: Some(target.mode),
        uid: Some(target.uid),
        gid: Some(target.gid),
        ..SetAttr::default()
    };
    client.set_attr_inode(temporary.inode, set).await.map(drop)
}
