//! The POSIX rules for access, ownership and mode bits, with access control lists as in Linux.
//!
//! They are pure functions. The metaserver enforces them, and the holder of a delegation [predicts](crate::predict)
//! their results.

use crate::acl::{Acl, Whose};
use crate::ids::{Gid, Uid};
use crate::limits::FILE_LEN_MAX;
use crate::wire::meta::machines::NOBODY;
use crate::wire::meta::roles::Claim;
use crate::wire::meta::{Attr, Caller, FileKind, SetAttr, SetTime};

/// The attribute that holds a program's file capabilities (capabilities(7)).
pub const CAPABILITIES: &[u8] = b"security.capability";

/// The limit on the bytes of an ACL. The kernel accepts no longer one from a mount, so the file would be unusable there.
pub const ACL_LEN_MAX: usize = 4_096;

/// The group of inodes created by a caller without groups: `nogroup`.
const NO_GROUP: Gid = Gid(65_534);

const SET_UID: u16 = 0o4000;
const SET_GID: u16 = 0o2000;
const STICKY: u16 = 0o1000;
const GROUP_EXECUTES: u16 = 0o010;
const READ: u16 = 4;
const WRITE: u16 = 2;

/// The attributes of an inode that decide who may do what with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ownership {
    /// The file type.
    pub kind: FileKind,
    /// Permission bits, 0 to 0o7777.
    pub mode: u16,
    /// The owner.
    pub uid: Uid,
    /// The group.
    pub gid: Gid,
}

/// Why attributes cannot be set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetAttrFault {
    /// Only the owner may set the owner or the group.
    ChownByOther,
    /// Only a superuser may give a file away.
    ChownNeedsSuperuser,
    /// The owner is not a member of the new group.
    NotInNewGroup,
    /// Only the owner may set the mode.
    ChmodByOther,
    /// A symbolic link has no mode of its own.
    ModeOfSymlink,
    /// Only the owner may set an explicit time.
    TimesByOther,
    /// The change needs write permission.
    NotWritable,
    /// A directory has no size to set.
    TruncateDirectory,
    /// Only a regular file has a size to set.
    TruncateSpecialFile,
    /// The size exceeds [`FILE_LEN_MAX`].
    SizeTooBig(u64),
}

impl From<&Attr> for Ownership {
    fn from(attr: &Attr) -> Ownership {
        Ownership {
            kind: attr.kind,
            mode: attr.mode,
            uid: attr.uid,
            gid: attr.gid,
        }
    }
}

/// Whether the caller may keep the set-group-id bit on an inode of that group.
fn acts_for(caller: &Caller, gid: Gid) -> bool {
    caller.superuser || caller.gids.contains(&gid)
}

impl Ownership {
    /// Whether the caller may act as the owner.
    pub fn is_owned_by(self, caller: &Caller) -> bool {
        caller.superuser
            || caller.uid == self.uid
            || caller.has_claim(Claim::AnyUser) && !caller.has_claim(Claim::SparesUser(self.uid))
    }

    /// Whether mode and ACL allow all `rwx` bits in `want`. The first class that the caller is in counts, even if a
    /// later one may do more.
    pub fn permits(self, caller: &Caller, acl: Option<&Acl>, want: u16) -> bool {
        if caller.superuser {
            return true;
        }
        if caller.has_claim(Claim::AnyUser) {
            return self.is_owned_by(caller) || self.permits_anyone(caller, acl, want);
        }
        let allows = |class: u16| class & want == want;
        if caller.uid == self.uid {
            return allows(self.mode >> 6);
        }
        match acl {
            // Linux ignores an ACL whose mask allows nothing.
            Some(acl) if self.mode & 0o070 != 0 => self.acl_permits(caller, acl, want),
            _ if caller.gids.contains(&self.gid) => allows(self.mode >> 3),
            _ => allows(self.mode),
        }
    }

    /// Whether mode and ACL allow `want` to any user or group that the caller does not spare.
    fn permits_anyone(self, caller: &Caller, acl: Option<&Acl>, want: u16) -> bool {
        let entries = acl.into_iter().flat_map(|acl| acl.entries());
        let named = entries.filter_map(|entry| match entry.whose {
            Whose::User(uid) => Some((uid, NOBODY.1)),
            Whose::NamedGroup(gid) => Some((NOBODY.0, gid)),
            _ => None,
        });
        let mut classes = [NOBODY, (NOBODY.0, self.gid)].into_iter().chain(named);
        classes.any(|(uid, gid)| {
            !caller.has_claim(Claim::SparesUser(uid))
                && !caller.has_claim(Claim::SparesGroup(gid))
                && self.permits(&Caller::ordinary((uid, gid)), acl, want)
        })
    }

    /// For a caller who is not the owner. A named user's entry counts alone. Otherwise one of the caller's groups must
    /// allow everything, and the entry for others applies only if the ACL names none of them.
    fn acl_permits(self, caller: &Caller, acl: &Acl, want: u16) -> bool {
        let acl = acl.with_mode(self.mode);
        let mask = acl.mask();
        let mut is_member = false;
        for entry in acl.entries() {
            let applies = match entry.whose {
                Whose::Owner | Whose::Mask => continue,
                Whose::User(uid) if uid == caller.uid => return entry.may & mask & want == want,
                Whose::User(_) => continue,
                Whose::Group => caller.gids.contains(&self.gid),
                Whose::NamedGroup(gid) => caller.gids.contains(&gid),
                Whose::Other => return !is_member && entry.may & want == want,
            };
            is_member |= applies;
            if applies && entry.may & want == want {
                return entry.may & mask & want == want;
            }
        }
        false
    }

    /// Whether Linux's `fs.protected_hardlinks` lets the caller make a hard link to this inode.
    #[doc(hidden)]
    pub fn may_link(self, caller: &Caller, acl: Option<&Acl>) -> bool {
        let runs_as_group = SET_GID | GROUP_EXECUTES;
        let is_privileged = self.mode & SET_UID != 0 || self.mode & runs_as_group == runs_as_group;
        let is_plain = self.kind == FileKind::File && !is_privileged;
        self.is_owned_by(caller) || is_plain && self.permits(caller, acl, READ | WRITE)
    }

    /// Whether this is a sticky directory that the caller does not own.
    pub fn is_sticky_for(self, caller: &Caller) -> bool {
        self.mode & STICKY != 0 && !self.is_owned_by(caller)
    }

    /// A new inode in this directory, before [`Ownership::masked`]. A directory with the set-group-id bit passes on its
    /// group, and to a new directory also the bit. By the rules of HDFS, every directory passes on its group.
    #[must_use]
    pub fn child(self, caller: &Caller, kind: FileKind, mode: u16) -> Ownership {
        let inherits = self.mode & SET_GID != 0;
        let gid = if inherits || caller.has_claim(Claim::HdfsRules) {
            self.gid
        } else {
            caller.gids.first().copied().unwrap_or(NO_GROUP)
        };
        let mut mode = mode & 0o7777;
        if inherits && kind == FileKind::Directory {
            mode |= SET_GID;
        }
        // The program would run as a group that its creator is not in.
        if kind == FileKind::File && mode & GROUP_EXECUTES != 0 && !acts_for(caller, gid) {
            mode &= !SET_GID;
        }
        let uid = caller.uid;
        Ownership {
            kind,
            mode,
            uid,
            gid,
        }
    }

    /// The mode of a new inode, limited by the default ACL of its directory, or by the umask if there is none.
    pub fn masked(self, default_acl: Option<&Acl>, umask: u16) -> u16 {
        match default_acl {
            _ if self.kind == FileKind::Symlink => self.mode,
            Some(acl) => self.mode & (acl.mode() | 0o7000),
            None => self.mode & !umask,
        }
    }

    /// The mode after chmod(2).
    pub fn mode_set_to(self, caller: &Caller, mode: u16) -> u16 {
        if acts_for(caller, self.gid) {
            mode & 0o7777
        } else {
            mode & 0o7777 & !SET_GID
        }
    }

    /// The mode after an access ACL is set.
    pub fn mode_with_acl(self, caller: &Caller, acl: &Acl) -> u16 {
        self.mode_set_to(caller, self.mode & 0o7000 | acl.mode())
    }

    /// The mode of a program that someone may have changed, which no longer runs with its owner's rights. Without group
    /// execution the set-group-id bit grants nothing, and stays for members of the group.
    pub fn mode_without_privileges(self, caller: &Caller) -> u16 {
        if self.mode & GROUP_EXECUTES != 0 || !acts_for(caller, self.gid) {
            self.mode & !(SET_UID | SET_GID)
        } else {
            self.mode & !SET_UID
        }
    }

    /// Checks chown(2), chmod(2), utimensat(2) and truncate(2), in this order. `is_open`: the caller has the file open
    /// for writing.
    ///
    /// # Errors
    /// The first rule that the change breaks.
    pub fn check_set_attr(
        self,
        caller: &Caller,
        acl: Option<&Acl>,
        set: &SetAttr,
        is_open: bool,
    ) -> Result<(), SetAttrFault> {
        let require = |holds: bool, fault| if holds { Ok(()) } else { Err(fault) };
        let owns = self.is_owned_by(caller);
        let may_write = || owns || self.permits(caller, acl, WRITE);
        if (set.uid.is_some() || set.gid.is_some()) && !caller.superuser {
            require(owns, SetAttrFault::ChownByOther)?;
            let keeps_owner = set.uid.is_none_or(|uid| uid == self.uid);
            require(keeps_owner, SetAttrFault::ChownNeedsSuperuser)?;
            let may_use = |gid| gid == self.gid || acts_for(caller, gid);
            require(set.gid.is_none_or(may_use), SetAttrFault::NotInNewGroup)?;
        }
        if set.mode.is_some() {
            require(owns, SetAttrFault::ChmodByOther)?;
            require(self.kind != FileKind::Symlink, SetAttrFault::ModeOfSymlink)?;
        }
        for time in [set.mtime, set.atime].into_iter().flatten() {
            match time {
                SetTime::Now => require(may_write(), SetAttrFault::NotWritable)?,
                SetTime::To(_) if caller.has_claim(Claim::HdfsRules) => {
                    require(may_write(), SetAttrFault::NotWritable)?
                }
                SetTime::To(_) => require(owns, SetAttrFault::TimesByOther)?,
            }
        }
        if let Some(size) = set.size {
            match self.kind {
                FileKind::File => {}
                FileKind::Directory => return Err(SetAttrFault::TruncateDirectory),
                _ => return Err(SetAttrFault::TruncateSpecialFile),
            }
            require(is_open || may_write(), SetAttrFault::NotWritable)?;
            require(size <= FILE_LEN_MAX, SetAttrFault::SizeTooBig(size))?;
        }
        Ok(())
    }

    /// Whether a permitted change removes the file's [`CAPABILITIES`].
    pub fn loses_capabilities(self, set: &SetAttr) -> bool {
        let changes_owners = set.uid.is_some() || set.gid.is_some();
        set.size.is_some() || changes_owners && self.kind != FileKind::Directory
    }

    /// The result of a permitted change.
    #[must_use]
    pub fn after_set_attr(mut self, caller: &Caller, set: &SetAttr) -> Ownership {
        let changes_owners = set.uid.is_some() || set.gid.is_some();
        // By the group that it had, as in Linux.
        if set.size.is_some() && !caller.superuser
            || changes_owners && self.kind != FileKind::Directory
        {
            self.mode = self.mode_without_privileges(caller);
        }
        self.uid = set.uid.unwrap_or(self.uid);
        self.gid = set.gid.unwrap_or(self.gid);
        if let Some(mode) = set.mode {
            self.mode = self.mode_set_to(caller, mode);
        }
        self
    }
}
