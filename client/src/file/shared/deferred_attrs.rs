//! Attributes that are set while bytes are under way, and go with them in one command: who unpacks an archive sets three for each
//! file, and would wait for each.

use super::write_back::WriteBack;
use super::{SharedFile, State};
use quarry_common::error::Result;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind, SetAttr, SetTime};
use std::sync::Arc;

/// So many wait at most.
const DEFERRED_MAX: usize = 8;

/// Bits that others take away by writing, and that go when a file gets another owner.
const SET_ID: u16 = 0o6000;

/// What others may do.
const OF_OTHERS: u16 = 0o077;

/// Attributes that are not set yet, in their order.
#[derive(Clone, Debug, Default)]
pub(super) struct DeferredAttrs {
    sets: Vec<SetAttr>,
    /// When the last was asked for.
    at: Nanos,
}

impl DeferredAttrs {
    pub(super) fn is_empty(&self) -> bool {
        self.sets.is_empty()
    }

    /// What a look at the file shows.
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

/// Whether nobody but a superuser may do anything with a file: then nobody loses a right if another owner or mode comes later.
fn is_superuser_only(attr: &Attr) -> bool {
    attr.kind == FileKind::File && attr.uid.0 == 0 && attr.mode & OF_OTHERS == 0 && !attr.has_acl
}

/// Whether it makes no difference when it is done, as far as this client can tell. The time of now is the metaserver's.
fn can_wait(set: &SetAttr, shown: &Attr) -> bool {
    let is_now = |time| time == Some(SetTime::Now);
    let mode = shown.mode | set.mode.unwrap_or_default();
    set.size.is_none() && !is_now(set.mtime) && !is_now(set.atime) && mode & SET_ID == 0
}

impl State {
    /// Whether all that was done to the file is committed.
    pub(super) fn is_settled(&self) -> bool {
        self.dirty.is_empty() && self.appended.is_empty() && self.deferred.is_empty()
    }
}

impl SharedFile {
    /// Sets attributes for a superuser together with the bytes that are under way, with which others see them. They count here at
    /// once. `None` if they are to be set by themselves: nothing is under way, or others may use the file already.
    ///
    /// # Errors
    /// As [`SharedFile::attr`].
    pub async fn set_attr_deferred(self: &Arc<Self>, set: &SetAttr) -> Result<Option<Attr>> {
        let known = self.context.shared.meta.cache.attr(self.inode);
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

    /// Does what waits, before something that depends on it.
    ///
    /// # Errors
    /// As [`SharedFile::sync`].
    pub async fn flush_deferred(self: &Arc<Self>) -> Result<()> {
        let waits = {
            let state = self.state();
            !state.deferred.is_empty() || !state.appended.is_empty()
        };
        match waits {
            true => self.sync().await,
            false => Ok(()),
        }
    }

    /// Sets what waits, with what was written before if that is possible. After an error as [`SharedFile::send`].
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
    fn only_what_takes_a_right_from_nobody_waits() {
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
