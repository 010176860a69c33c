//! Shorthands that create a file and set its metadata in one call. They turn a refused owner or extended attribute into
//! an error and drop all other differences; [`apply`](super::apply) and [`NewFile::commit`] return every difference.

use super::create::{create_node, create_symlink};
use super::metadata::{Saved, Selection, apply_with};
use super::new_file::NewFile;
use crate::tree::Copied;
use crate::tree::mismatch::{Aspect, Mismatch, refusal};
use crate::tree::xattrs::Xattrs;
use quarry_common::error::Result;
use quarry_common::wire::meta::Attr;
use std::path::Path;

/// The result of [`NewFile::finish`].
pub struct Named {
    /// The file's length in bytes.
    pub len: u64,
    /// Whether extended attributes were skipped because the file system does not support them.
    pub without_xattrs: bool,
}

fn saved(attr: Attr, xattrs: Xattrs, owners: bool) -> Saved {
    Saved {
        attr,
        xattrs,
        owners,
        acls: owners,
    }
}

/// Returns false if the file system does not support extended attributes.
fn check(path: &Path, mismatches: &[Mismatch]) -> Result<bool> {
    let is_supported = |one: &Mismatch| one.aspect != Aspect::XattrSupport;
    refusal(path.display(), mismatches).map_or(Ok(mismatches.iter().all(is_supported)), Err)
}

impl NewFile {
    /// Flushes buffered data, sets the extended attributes, mode, times and (with `owners`) the owner, and renames the
    /// file to its target.
    ///
    /// # Errors
    /// System call errors, which name the file. `Exists` if the target exists and `replace` is false. `NoAttribute` or
    /// `NotPermitted` if the file was created but the file system rejected an extended attribute or the owner.
    pub async fn finish(
        self,
        attr: Attr,
        xattrs: Xattrs,
        owners: bool,
        replace: bool,
    ) -> Result<Named> {
        let path = self.target().to_path_buf();
        let saved = saved(attr, xattrs, owners);
        let done = self.commit_with(saved, Selection::All, replace).await?;
        Ok(Named {
            len: done.len,
            without_xattrs: !check(&path, &done.mismatches)?,
        })
    }
}

/// Sets the extended attributes, mode, times and (with `owners`) the owner of a file, or of a directory whose contents
/// are complete. Returns false if the file system does not support extended attributes.
pub fn finish(path: &Path, attr: &Attr, xattrs: &Xattrs, owners: bool) -> Result<bool> {
    let saved = saved(attr.clone(), xattrs.clone(), owners);
    check(path, &apply_with(path, &saved, Selection::All)?)
}

/// Creates a symbolic link with the times of `attr` and, with `owners`, its owner.
pub fn symlink(target: &[u8], path: &Path, attr: &Attr, owners: bool, replace: bool) -> Result<()> {
    create_symlink(target, path, replace)?;
    let attr = Attr {
        kind: quarry_common::wire::meta::FileKind::Symlink,
        ..attr.clone()
    };
    finish(path, &attr, &Xattrs::new(), owners).map(drop)
}

/// Creates a pipe, socket or device. Returns [`Copied::Skipped`] if the caller lacks the permission.
pub fn make_node(path: &Path, attr: &Attr, owners: bool, replace: bool) -> Result<Copied> {
    let made = create_node(path, attr, replace)?;
    if !matches!(made, Copied::Skipped(_)) {
        finish(path, attr, &Xattrs::new(), owners)?;
    }
    Ok(made)
}
