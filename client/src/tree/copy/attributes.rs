//! Describes the metadata that a copy within the cluster should get.

use super::{Context, Keep};
use crate::tree::preserve::{Change, Metadata, Options};
use crate::tree::xattrs::{Xattrs, is_acl, is_s3_setting};
use quarry_common::acl::{Acl, DEFAULT};
use quarry_common::error::{Code, Result};
use quarry_common::wire::meta::settings::Purpose;
use quarry_common::wire::meta::{Attr, FileKind, NewMode};

const SET_GID: u16 = 0o2000;

impl Context {
    pub(super) fn options(&self) -> Options {
        Options::new(self.keep == Keep::All)
    }

    /// The metadata for a copy of `attr`, which has `xattrs`.
    pub(super) fn metadata(&self, attr: &Attr, xattrs: Xattrs) -> Metadata {
        let mut wanted = Metadata::new(attr, xattrs);
        if self.keep != Keep::All {
            (wanted.mode, wanted.mtime) = (attr.mode & 0o777, None);
        }
        wanted
    }

    /// Reads the metadata for a copy of the entry at `from`.
    pub(super) async fn wanted(&self, from: &[u8], attr: &Attr) -> Result<(Metadata, Options)> {
        let xattrs = match self.keep {
            Keep::All => self.source.xattrs_inode(attr, |_| true).await?,
            Keep::Permissions { .. } if attr.has_acl => {
                self.source.xattrs_inode(attr, is_acl).await?
            }
            Keep::Permissions { .. } => Vec::new(),
        };
        let mut wanted = self.metadata(attr, xattrs);
        let mut options = self.options();
        if self.purpose == Purpose::RestoreInPlace
            && wanted.xattrs.iter().any(|(name, _)| is_s3_setting(name))
        {
            let (live, current) = match Box::pin(self.live_settings(from)).await {
                Err(error)
                    if matches!(
                        error.code,
                        Code::NotFound
                            | Code::NotDirectory
                            | Code::Stale
                            | Code::AccessDenied
                            | Code::TooManySymlinks
                    ) =>
                {
                    return Ok((wanted, options));
                }
                live => live?,
            };
            match attr.kind {
                // The live directory stays in place with its settings, so they need no warning.
                FileKind::Directory => wanted.xattrs.retain(|one| !current.contains(one)),
                // A file that was public then and still is stays so.
                _ => {
                    let mut settings = wanted.xattrs.iter().filter(|(name, _)| is_s3_setting(name));
                    options.s3 =
                        live.inode == attr.inode && settings.all(|one| current.contains(one));
                }
            }
        }
        Ok((wanted, options))
    }

    async fn live_settings(&self, path: &[u8]) -> Result<(Attr, Xattrs)> {
        let live = self.client.lstat(path).await?;
        let settings = self.client.xattrs_inode(&live, is_s3_setting).await?;
        Ok((live, settings))
    }

    pub(super) fn new_mode(&self, bits: u16) -> NewMode {
        match self.keep {
            Keep::All => bits.into(),
            Keep::Permissions { mask } => NewMode { bits, umask: mask },
        }
    }

    /// Limits the mode of a new plain copy by the umask or the default ACL, as its creation with `bits` did.
    pub(super) fn apply_umask(&self, change: &mut Change, bits: u16) {
        let Keep::Permissions { mask } = self.keep else {
            return;
        };
        let Change {
            copy,
            present,
            wanted,
            ..
        } = change;
        wanted.mode &= match present.xattr(DEFAULT).map(Acl::decode) {
            _ if (bits ^ wanted.mode) & 0o077 == 0 => copy.mode,
            Some(Ok(Some(default))) => default.mode(),
            _ if copy.has_acl => copy.mode | 0o070,
            _ => !mask,
        };
        wanted.mode |= copy.mode & SET_GID;
    }
}
