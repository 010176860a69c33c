//! Deferred attribute changes, which are committed in one mutation with the buffered writes. Extracting an archive sets
//! attributes three times per file, and would otherwise wait for each change.

use super::write_back::WriteBack;
use super::{SharedFile, State};
use quarry_common::error::Result;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind, SetAttr, SetTime};
use std::sync::Arc;

/// Maximum number of deferred changes.
const DEFERRED_MAX: usize = 8;

/// The setuid and setgid bits, which a write or a change of owner can clear.
const SET_ID: u16 = 0o6000;

/// The permission bits of group and others.
const OF_OTHERS: u16 = 0o077;

/// Attribute changes that are not committed yet, in order.
#[derive(Clone, Debug, Default)]
pub(super) struct DeferredAttrs {
    sets: Vec<SetAttr>,
    /// The time of the last change.
    at: Nanos,
}

impl DeferredAttrs {
    pub(super) fn is_empty(&self) -> bool {
        self.sets.is_empty()
    }

    /// Applies the deferred changes to `attr`.
    pub(super) fn apply_to(&self, attr: &mut Attr) {
        for set in &self.sets {
            attr.mode = set.mode.unwrap_or(attr.mode);
            attr.uid = set.uid.unwrap_or(attr.uid);
            attr.gid = set.gid.unwrap_or(attr.gid);
            if let Some(SetTime::To(time)) = set.mtime {
                attr.mtime = time;
            }
            if let Some(SetTime::To(time)) = set.atime {
                attr.atime = time;
            }
            attr.ctime = attr.ctime.max(self.at);
        }
    }
}

/// Returns whether only the superuser can access a file. Then delaying a change of owner or mode cannot leave another
/// user with access.
fn is_superuser_only(attr: &Attr) -> bool {
    attr.kind == FileKind::File && attr.uid.0 == 0 && attr.mode & OF_OTHERS == 0 && !attr.has_acl
}

/// Returns whether a change has the same effect if it is applied later. The current time must come from the metaserver.
fn can_wait(set: &SetAttr, shown: &Attr) -> bool {
    let is_now = |time| time == Some(SetTime::Now);
    let mode = shown.mode | set.mode.unwrap_or_default();
    set.size.is_none() && !is_now(set.mtime) && !is_now(set.atime) && mode & SET_ID == 0
}

impl State {
    /// Returns whether all changes to the file are committed.
    pub(super) fn is_settled(&self) -> bool {
        self.dirty.is_empty() && self.appended.is_empty() && self.deferred.is_empty()
    }
}

impl SharedFile {
    /// Defers an attribute change by the superuser, so that it is committed together with the buffered writes. This
    /// client sees the change at once; other clients see it with the data.
    ///
    /// Returns the new attributes, or `None` if the caller must set them with [`SharedFile::set_attr`], for example
    /// because no writes are buffered or other users can already access the file.
    ///
    /// # Errors
    /// Same as [`SharedFile::attr`].
    pub async fn set_attr_deferred(self: &Arc<Self>, set: &SetAttr) -> Result<Option<Attr>> {
        let act_as = self.context.act_as.as_ref();
        if act_as.is_some_and(|caller| !caller.superuser) {
            return Ok(None);
        }
        let known = self
            .context
            .shared
            .shards
            .cache_of(self.inode)
            .attr(self.inode);
        let Some(mut shown) = known.filter(is_superuser_only) else {
            return Ok(None);
        };
        {
            let mut state = self.state();
            state.deferred.apply_to(&mut shown);
            let has_space = state.deferred.sets.len() < DEFERRED_MAX && state.failed.is_none();
            if state.dirty.is_empty()
                || !state.appended.is_empty()
                || !has_space
                || !can_wait(set, &shown)
            {
                return Ok(None);
            }
            state.deferred.sets.push(set.clone());
            state.deferred.at = Nanos::now();
        }
        if set.atime.is_some() {
            self.context.shared.access_times.forget(self.inode);
        }
        self.attr().await.map(Some)
    }

    /// Syncs the file if it has deferred attribute changes or appends. Call this before an operation that depends on
    /// them.
    ///
    /// # Errors
    /// Same as [`SharedFile::sync`].
    pub async fn flush_deferred(self: &Arc<Self>) -> Result<()> {
        let waits = {
            let state = self.state();
            !state.deferred.is_empty() || !state.appended.is_empty()
        };
        if waits { self.sync().await } else { Ok(()) }
    }

    /// Commits the deferred changes, together with earlier writes if possible. Handle errors as for
    /// [`SharedFile::send`].
    pub(super) async fn commit_deferred(&self, write_back: &mut WriteBack) -> Result<()> {
        let sets = self.state().deferred.sets.clone();
        if sets.is_empty() {
            return Ok(());
        }
        if self
            .commit_with(write_back, &self.context, &sets)
            .await?
            .is_none()
        {
            self.commit_in_flight(write_back).await?;
            for set in &sets {
                self.context.set_attr_inode(self.inode, set.clone()).await?;
            }
        }
        self.state().deferred.sets.drain(..sets.len());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{InodeId, Uid, Version};

    fn private() -> Attr {
        Attr {
            inode: InodeId(7),
            kind: FileKind::File,
            mode: 0o600,
            uid: Uid(0),
            gid: quarry_common::ids::Gid(0),
            size: 0,
            stored: 0,
            links: 1,
            device: 0,
            mtime: Nanos(1),
            ctime: Nanos(1),
            atime: Nanos(1),
            btime: Nanos(1),
            parent: InodeId::ROOT,
            data_version: Version(1),
            modified_at: Version(1),
            has_xattrs: false,
            has_acl: false,
        }
    }

    #[test]
    fn only_changes_that_revoke_no_access_are_deferred() {
        let file = private();
        assert!(is_superuser_only(&file));
        for mode in [0o640, 0o604, 0o601] {
            assert!(!is_superuser_only(&Attr { mode, ..private() }), "{mode:o}");
        }
        let uid = Uid(5);
        assert!(!is_superuser_only(&Attr { uid, ..private() }));
        let has_acl = true;
        assert!(!is_superuser_only(&Attr {
            has_acl,
            ..private()
        }));
        let chown = SetAttr {
            uid: Some(Uid(5)),
            ..SetAttr::default()
        };
        let touch = SetAttr {
            mtime: Some(SetTime::Now),
            ..SetAttr::default()
        };
        let runs_as_root = Attr {
            mode: 0o4700,
            ..private()
        };
        assert!(can_wait(&chown, &file) && !can_wait(&touch, &file));
        assert!(!can_wait(&chown, &runs_as_root), "its mode would change");
        let chmod = |mode| SetAttr {
            mode: Some(mode),
            ..SetAttr::default()
        };
        assert!(can_wait(&chmod(0o755), &file) && !can_wait(&chmod(0o2755), &file));
    }
}
