//! Recognizes a chmod(2) or chown(2) that changes nothing, as rsync makes for every file and tar for every directory.
//!
//! Such a call still sets the ctime, so it needs no request only if the ctime has just been set.

use crate::permissions::requester::Requester;
use crate::state::MountState;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind, SetAttr};

/// The set-user-id and set-group-id bits.
const SET_ID: u16 = 0o6000;

/// Whether the owner's `set` would succeed, and change only the ctime.
fn changes_nothing(set: &SetAttr, attr: &Attr) -> bool {
    let same = SetAttr {
        mode: set.mode.and(Some(attr.mode)),
        uid: set.uid.and(Some(attr.uid)),
        gid: set.gid.and(Some(attr.gid)),
        ..SetAttr::default()
    };
    // Even the same owner or mode can clear set-id bits and file capabilities.
    let has_privileges = attr.mode & SET_ID != 0 || attr.has_xattrs;
    let is_refused = attr.kind == FileKind::Symlink && set.mode.is_some();
    *set == same && !has_privileges && !is_refused
}

impl MountState {
    /// Returns the attributes of an inode if `set` needs no request.
    pub(super) fn setattr_redundant(
        &self,
        requester: Requester,
        inode: InodeId,
        set: &SetAttr,
    ) -> Option<Attr> {
        let attr = self.client.just_changed(inode)?;
        let file = self.client.shared_if_open(inode);
        let is_redundant = changes_nothing(set, &attr)
            && self.permissions.acts_as_owner(requester, &attr)
            && file.is_none_or(|file| file.is_durable());
        is_redundant.then_some(attr)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuse::attributes::tests::attr;
    use quarry_common::wire::meta::SetTime;

    #[test]
    fn only_the_same_mode_and_owners_without_privileges_change_nothing() {
        let check = |edit: fn(&mut SetAttr, &mut Attr)| {
            let mut file = attr(2);
            (file.kind, file.mode, file.has_xattrs) = (FileKind::File, 0o600, false);
            let mut set = SetAttr {
                mode: Some(file.mode),
                uid: Some(file.uid),
                gid: Some(file.gid),
                ..SetAttr::default()
            };
            edit(&mut set, &mut file);
            changes_nothing(&set, &file)
        };
        assert!(check(|_, _| {}));
        assert!(check(|set, _| set.mode = None));
        assert!(!check(|_, file| file.mode = 0o640));
        assert!(!check(|_, file| file.uid.0 += 1));
        assert!(!check(|_, file| file.gid.0 += 1));
        assert!(!check(|_, file| file.has_xattrs = true));
        assert!(!check(|_, file| file.kind = FileKind::Symlink));
        assert!(!check(|set, file| (set.mode, file.mode) = (None, 0o4700)));
        assert!(!check(|set, file| set.size = Some(file.size)));
        assert!(!check(|set, _| set.mtime = Some(SetTime::Now)));
    }
}
