//! Creates and removes the directories that hold the parts of uploads.
//!
//! An upload ends when its directory is renamed. That one step decides between completing, aborting and expiring it,
//! and later parts find no directory.

use super::names::{self, UploadId};
use super::sharing::Sharing;
use crate::context::Context;
use quarry_client::Client;
use quarry_common::ids::{InodeId, Uid};
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::object::ObjectPath;
use quarry_common::wire::meta::{Attr, Expectation, FileKind, Op, OpReply, RenameMode};
use quarry_common::{Code, Error, Result};

/// Attempts to create an upload. The end of the user's last other upload removes the uploads directory, and may do so
/// between the steps of an attempt.
const ATTEMPTS_MAX: usize = 16;

/// The directory of an upload.
#[derive(Clone, Copy, Debug)]
pub(super) struct UploadDir {
    pub id: UploadId,
    pub inode: InodeId,
    /// The parent directory, which holds the user's uploads.
    pub uploads: InodeId,
}

impl UploadDir {
    /// Creates the directory for an upload to `path`. It lies in the first directory on the way to the key in which the
    /// user may write, normally the bucket. Also returns the other users with access to it.
    pub(super) async fn create(
        context: &Context,
        bucket: Attr,
        path: &ObjectPath,
    ) -> Result<(UploadDir, Sharing)> {
        let client = &context.client;
        let uid = context.user.uid;
        let mut dir = bucket;
        let mut sharing = Sharing::default();
        let mut below = path.names().into_iter();
        below.next_back();
        let mut depth = 0;
        loop {
            let id = UploadId::new(Nanos::now(), rand::random(), depth);
            sharing.add(context, dir.uid, path).await?;
            let denied = match UploadDir::create_in(client, uid, dir.inode, id, &sharing).await {
                Err(error) if error.code == Code::AccessDenied => error,
                created => return Ok((created?, sharing)),
            };
            let Some(name) = below.next() else {
                return Err(denied);
            };
            dir = match client.lookup(dir.inode, name).await {
                Ok(attr) if attr.kind == FileKind::Directory => attr,
                Err(error) if error.code != Code::NotFound => return Err(error),
                _ => return Err(denied),
            };
            depth += 1;
        }
    }

    async fn create_in(
        client: &Client,
        uid: Uid,
        dir: InodeId,
        id: UploadId,
        sharing: &Sharing,
    ) -> Result<UploadDir> {
        for _ in 0..ATTEMPTS_MAX {
            match UploadDir::try_create_in(client, uid, dir, id, sharing).await {
                Err(error) if error.code == Code::Exists || is_gone(&error) => {}
                created => return created,
            }
        }
        let text = "the directory for the parts keeps being removed: try again";
        Err(Error::new(Code::Overloaded, text))
    }

    async fn try_create_in(
        client: &Client,
        uid: Uid,
        dir: InodeId,
        id: UploadId,
        sharing: &Sharing,
    ) -> Result<UploadDir> {
        let name = names::uploads_name(uid);
        let uploads = match client.lookup(dir, name.as_bytes()).await {
            Err(error) if error.code == Code::NotFound => {
                client.mkdir_in(dir, name.as_bytes(), 0o700).await?
            }
            found => found?,
        };
        if !is_own_directory(&uploads, uid) {
            let text = format!(
                "'{name}' is needed for your uploads, but is not your directory: remove it"
            );
            return Err(Error::new(Code::AccessDenied, text));
        }
        let uploads = uploads.inode;
        let mut ops = sharing.open_uploads(uploads)?;
        ops.extend([
            // Removed parts free their space at once. The setting is also how the expiry finds the directory.
            Op::SetUndelete {
                dir: uploads,
                seconds: Some(0),
            },
            Op::Mkdir {
                parent: uploads,
                name: id.to_string().into_bytes(),
                // The inherited list limits this mode.
                mode: 0o770.into(),
            },
        ]);
        let inode = last_attr(apply(client, ops).await?)?.inode;
        Ok(UploadDir { id, inode, uploads })
    }

    /// The operation that ends the upload. It fails with `NotFound` or `Stale` if that has already happened.
    pub(super) fn end(&self) -> Op {
        Op::Rename {
            from: self.uploads,
            from_name: self.id.to_string().into_bytes(),
            to: self.uploads,
            to_name: self.id.ended_name().into_bytes(),
            mode: RenameMode::NoReplace,
        }
    }

    /// Removes the files of an upload that has ended. A failure is only logged, since the expiry tries again.
    pub(super) async fn clean_up(&self, client: &Client) {
        let removed = async {
            self.remove_parts(client).await?;
            remove_if_empty(client, self.uploads).await
        };
        match removed.await {
            // Another gateway was faster.
            Err(error) if is_gone(&error) => {}
            Err(error) => {
                tracing::warn!(upload = %self.id, %error, "cannot remove the parts of an upload")
            }
            Ok(()) => {}
        }
    }

    /// Removes the parts and their directory. A file with any other name stays, and keeps the directory.
    async fn remove_parts(&self, client: &Client) -> Result<()> {
        let mut after: Option<Vec<u8>> = None;
        loop {
            let page = client.list_page(self.inode, after.as_deref(), LIST_OPS_MAX as u32, false);
            let page = page.await?;
            after = page.entries.last().map(|entry| entry.name.clone());
            let all = page.entries.into_iter().map(|entry| entry.name);
            let parts = all.filter(|name| names::parse_part_name(name).is_some());
            let parent = self.inode;
            let ops: Vec<Op> = parts.map(|name| Op::Unlink { parent, name }).collect();
            if !ops.is_empty() {
                apply(client, ops).await?;
            }
            if !page.more {
                let name = self.id.ended_name();
                return client.rmdir_in(self.uploads, name.as_bytes()).await;
            }
        }
    }
}

/// Removes an uploads directory that holds no upload.
pub(super) async fn remove_if_empty(client: &Client, uploads: InodeId) -> Result<()> {
    let attr = client.stat_inode(uploads).await?;
    if attr.size > 0 {
        return Ok(());
    }
    let parent = attr.parent;
    let name = names::uploads_name(attr.uid).into_bytes();
    let expectations = vec![Expectation::Dentry {
        parent,
        name: name.clone(),
        inode: Some(uploads),
    }];
    let ops = vec![
        Op::SetUndelete {
            dir: uploads,
            seconds: None,
        },
        Op::Rmdir {
            parent,
            name: name.clone(),
        },
    ];
    let replies = match client.mutate(Op::List { expectations, ops }).await {
        Ok(OpReply::List(replies)) => replies,
        // Another user has aborted the last upload, and may not change the setting.
        Err(error) if error.code == Code::NotPermitted => {
            return match client.rmdir_in(parent, &name).await {
                Err(error)
                    if matches!(
                        error.code,
                        Code::NotEmpty | Code::AccessDenied | Code::NotPermitted
                    ) =>
                {
                    Ok(())
                }
                removed => removed,
            };
        }
        Err(error)
            if !matches!(
                error.code,
                Code::NotEmpty | Code::Changed | Code::AccessDenied
            ) =>
        {
            return Err(error);
        }
        _ => return Ok(()),
    };
    // Otherwise every upload would add an entry to the bucket's list of deleted files.
    if let Some(OpReply::Attr(attr)) = replies.first() {
        let dir = parent;
        let at = attr.modified_at;
        client.mutate(Op::PurgeRemoved { dir, name, at }).await?;
    }
    Ok(())
}

/// Others who may write the bucket can create a name before its user does. They must not receive or supply parts.
pub(super) fn is_own_directory(attr: &Attr, uid: Uid) -> bool {
    attr.kind == FileKind::Directory && attr.uid == uid
}

/// Whether an operation failed because a name or inode no longer exists.
pub(super) fn is_gone(error: &Error) -> bool {
    matches!(error.code, Code::NotFound | Code::Stale)
}

/// Deletes an unnamed file that was not published. If that fails, the file ends with the gateway's session.
pub(super) async fn discard(client: &Client, dir: InodeId, file: InodeId) {
    if let Err(error) = client.release_unnamed(dir, file).await {
        tracing::debug!(%file, %error, "cannot delete an unnamed file");
    }
}

/// Applies operations atomically.
pub(super) async fn apply(client: &Client, ops: Vec<Op>) -> Result<OpReply> {
    let expectations = Vec::new();
    client.mutate(Op::List { expectations, ops }).await
}

/// The attributes that the last operation of a list returned.
fn last_attr(reply: OpReply) -> Result<Attr> {
    let last = match reply {
        OpReply::List(mut replies) => replies.pop(),
        _ => None,
    };
    match last {
        Some(OpReply::Attr(attr) | OpReply::Made { attr, .. }) => Ok(attr),
        _ => Err(Error::bug("a list of operations returned no attributes")),
    }
}
