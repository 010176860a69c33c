//! Clones a volume as it was at one point in time, even while it is being written.

use super::check_kind;
use super::manage::{MARKER, VOLUME_SECTOR_LEN};
use crate::client::Client;
use crate::client::namespace::{not_found, shown};
use crate::context::attr_of;
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{
    Attr, Contents, NewMode, Op, OpReply, Publish, SetAttr, SnapshotChange, XattrMode,
};

/// The start of the name of the directory snapshot from which a changing volume is cloned.
const SNAPSHOT_PREFIX: &str = "volume-clone-";

fn with_size(size: u64) -> SetAttr {
    SetAttr {
        size: Some(size),
        ..SetAttr::default()
    }
}

impl Client {
    /// Creates a volume at `to` that shares the chunks of the file at `from`, which may be a path through `.snapshot`.
    /// The clone appears whole or not at all, and gives the group and others no access that the source denies them.
    /// Its size is rounded up to a multiple of [`VOLUME_SECTOR_LEN`]. A clone in another shard is a full copy.
    ///
    /// The clone has the committed contents of one point in time, so it includes every write that was flushed before the
    /// call. If the source has many extents and changes meanwhile, this takes a temporary snapshot of its directory. That
    /// snapshot, named `volume-clone-` and a number, remains if the future is dropped.
    ///
    /// # Errors
    /// `Exists`, `NotFound`, `IsDirectory`, `AccessDenied`; `NotPermitted` if the snapshot is needed and the caller does
    /// not own the directory.
    pub async fn clone_volume(&self, from: &[u8], to: &[u8], mode: NewMode) -> Result<Attr> {
        let source = self.for_path(from).await?;
        let found = source.resolve(from, true).await?;
        let attr = found.attr.ok_or_else(|| not_found(from))?;
        check_kind(&attr, &shown(from))?;
        let place = self.resolve_new_volume(to).await?;
        let named = |error: Error| error.context(shown(to));
        let parent = place.parent.inode;
        let made = self.create_unnamed(parent, 0o600).await;
        let target = made.map_err(named)?.inode;
        let published = Box::pin(async {
            let filled = source.fill_volume(found.parent.inode, attr.inode, target);
            filled.await.map_err(|error| error.context(shown(from)))?;
            let size = self.current_attr(target).await.map_err(named)?.size;
            if !size.is_multiple_of(VOLUME_SECTOR_LEN) {
                let whole = with_size(size.next_multiple_of(VOLUME_SECTOR_LEN));
                self.set_attr_inode(target, whole).await.map_err(named)?;
            }
            // This needs write permission, which the final mode may not give.
            let marked = self.set_xattr_inode(target, MARKER.0, MARKER.1, XattrMode::Set);
            marked.await.map_err(named)?;
            let publish = Publish {
                parent,
                name: place.name,
                mode: NewMode {
                    bits: mode.bits & (attr.mode | 0o600),
                    umask: mode.umask,
                },
                mtime: None,
                replace: false,
                xattrs: Vec::new(),
                contents: Contents::Unnamed(target),
            };
            let made = self.mutate(Op::Publish(publish)).await;
            made.and_then(attr_of).map_err(named)
        });
        let published = published.await;
        if let Err(error) = &published
            && !matches!(error.code, Code::Unreachable | Code::UnknownOutcome)
        {
            // If this fails too, the file ends with the session.
            self.release_unnamed(parent, target).await.ok();
        }
        published
    }

    /// Gives the empty file `to` one version of the contents of `from`, a file in the directory `dir`.
    async fn fill_volume(&self, dir: InodeId, from: InodeId, to: InodeId) -> Result<()> {
        if self.share_chunks(from, to).await? {
            return Ok(());
        }
        let live = self.live();
        live.set_attr_inode(to, with_size(0)).await?;
        let name = format!("{SNAPSHOT_PREFIX}{to}").into_bytes();
        let snapshot = match live.mutate(Op::TakeSnapshot { dir, name }).await {
            Ok(OpReply::Snapshot(snapshot)) => snapshot,
            Ok(_) => return Err(unexpected("a snapshot")),
            Err(error) => {
                let doing = "the volume is being written, and a temporary snapshot of its directory failed \
                             (pause the writer, or try again as the directory's owner)";
                return Err(error.context(doing));
            }
        };
        let frozen = live.in_snapshot(&snapshot, b"/");
        let shared = frozen.share_chunks(from, to).await;
        let deleted = live.change_snapshot(&snapshot, SnapshotChange::Delete);
        if let Err(error) = deleted.await {
            let name = shown(&snapshot.name);
            tracing::warn!("cannot delete the temporary snapshot {name}: {error}");
        }
        if shared? {
            Ok(())
        } else {
            Err(Error::bug("a file changed within a snapshot"))
        }
    }

    /// Clones all of `from` into `to`. Returns false as soon as the result would mix two versions of `from`.
    async fn share_chunks(&self, from: InodeId, to: InodeId) -> Result<bool> {
        let before = self.current_attr(from).await?;
        let mut at = 0;
        let mut step = before.size;
        while at < before.size {
            let wanted = step.min(before.size - at);
            let len = self.copy_range((from, at), (to, at), wanted).await?;
            // One command is atomic, whatever is written before or after it. A copy between shards is not.
            if len == before.size && from.shard() == to.shard() {
                break;
            }
            if len == 0 || self.current_attr(from).await?.data_version != before.data_version {
                return Ok(false);
            }
            at += len;
            // Each attempt that covers too many extents costs a refused command.
            step = len.saturating_mul(2);
        }
        Ok(true)
    }

    /// Returns the attributes of an inode from the leader, never from the cache.
    async fn current_attr(&self, inode: InodeId) -> Result<Attr> {
        let mut attrs = self.stat_inodes(&[inode]).await?;
        attrs.pop().unwrap_or_else(|| Err(unexpected("attributes")))
    }
}
