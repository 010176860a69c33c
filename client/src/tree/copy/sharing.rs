//! Copies the common entries with one operation each, and submits those of a job together. Whatever that cannot handle
//! takes the longer way in `making`.

use super::making::Planned;
use super::{Context, Entry, Keep};
use crate::client::namespace::shown;
use crate::context::attr_of;
use quarry_common::error::{Code, Result};
use quarry_common::sync::lock;
use quarry_common::wire::meta::files::SharedContents;
use quarry_common::wire::meta::settings::Purpose;
use quarry_common::wire::meta::{Attr, Contents, FileKind, Op};

impl Context {
    /// Returns the operation that copies an entry, if it is a symbolic link that needs no further request.
    pub(super) fn plain_symlink(&self, entry: &Entry) -> Option<Op> {
        let attr = &entry.attr;
        // After following a link, `attr` describes its target.
        let is_plain = attr.kind == FileKind::Symlink && !attr.has_xattrs && !entry.may_be_there;
        Some(Op::Symlink {
            target: entry.target.clone().filter(|_| is_plain)?,
            parent: entry.parent,
            name: entry.name.clone(),
            mtime: (self.keep == Keep::All).then_some(attr.mtime),
        })
    }

    /// Fails if a copy would share data that is known to be lost. A restore is all or nothing, so it only notes that.
    pub(super) async fn check_source(&self, entry: &Entry) -> Result<()> {
        if entry.attr.stored == 0 {
            return Ok(());
        }
        let known = self.transfer.known_loss(&self.source).await;
        if self.purpose == Purpose::Copy {
            return known.check(&self.source, &entry.attr, &entry.from).await;
        }
        if (known.affects(&self.source, &entry.attr, &entry.from)).await? {
            let mut noted = lock(&self.transfer.restored_loss);
            noted.get_or_insert_with(|| (0, entry.from.clone())).0 += 1;
        }
        Ok(())
    }

    /// Creates regular files that share the chunks of their sources.
    pub(super) async fn make_files(&self, files: Vec<Planned>) -> Vec<(Planned, Result<Attr>)> {
        let support = self.client.file_ops();
        let is_supported = support.is_likely();
        let (simple, mut rest): (Vec<_>, Vec<_>) = files
            .into_iter()
            .partition(|file| is_supported && file.fits_one_step());
        let submit = |file: &Planned| {
            let contents = Contents::Shared(SharedContents {
                view: self.source.view(),
                inode: file.entry.attr.inode,
                data_version: file.entry.attr.data_version,
            });
            self.client.mutate_grouped(self.publish(file, contents))
        };
        let replies: Vec<_> = simple.iter().map(submit).collect();
        let mut made = Vec::with_capacity(simple.len() + rest.len());
        for (file, reply) in simple.into_iter().zip(replies) {
            match reply.await.and_then(attr_of) {
                Err(error) if error.code == Code::NotSupported => {
                    support.handle_refused();
                    rest.push(file);
                }
                // The source has changed or has many extents, or the copy replaces a remote entry. The other two errors
                // may concern either side, which the separate steps tell apart.
                Err(error)
                    if matches!(
                        error.code,
                        Code::Changed
                            | Code::TooBig
                            | Code::CrossDevice
                            | Code::Stale
                            | Code::AccessDenied
                    ) =>
                {
                    rest.push(file);
                }
                copy => {
                    let copy = copy.map_err(|error| error.context(shown(&file.entry.to)));
                    made.push((file, copy));
                }
            }
        }
        let assembled = Box::pin(self.assemble(&mut rest)).await;
        made.extend(rest.into_iter().zip(assembled));
        made
    }
}
