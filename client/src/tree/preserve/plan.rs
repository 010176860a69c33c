//! Decides which metadata a copy gets, and in which order. Nothing here does IO.

use super::Metadata;
use crate::tree::mismatch::{Aspect, Mismatch};
use crate::tree::xattrs::{Xattrs, is_acl, is_s3_setting, is_user};
use quarry_common::acl::{ACCESS, Acl, DEFAULT, Entry, Whose};
use quarry_common::ids::{Gid, Uid};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{FileKind, PLACEMENT_XATTR};

const SET_UID: u16 = 0o4000;
const SET_GID: u16 = 0o2000;
const SET_IDS: u16 = SET_UID | SET_GID;
const STICKY: u16 = 0o1000;
const OWNER_WRITES: u16 = 0o200;

/// The metadata that a copier preserves besides the mode, the time and `user.` attributes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    pub(crate) user: bool,
    /// Without it, the destination's group and ACL may write a copy of a world-readable source.
    pub(crate) group: bool,
    /// Whether the source's ACLs replace those of the copy.
    pub(crate) acls: bool,
    /// `security.` and `trusted.` attributes.
    pub(crate) privileged: bool,
    /// S3's settings. Only a mirror preserves them.
    pub(crate) s3: bool,
    /// Whether to remove attributes of the preserved kinds that the source does not have.
    pub(crate) prune: bool,
    /// Whether the copy's owner stands for the source's, because one is the caller's local account.
    pub(crate) same_user: bool,
    /// Whether the copy's group stands for the source's, because one is the caller's local group.
    pub(crate) same_group: bool,
    /// Whether a directory loses its set-ID bits with its owner, as a program does.
    pub(crate) strips_directories: bool,
}

impl Options {
    /// With `owners`, preserves owners, groups, ACLs and privileged attributes.
    pub fn new(owners: bool) -> Options {
        Options {
            user: owners,
            group: owners,
            acls: owners,
            privileged: owners,
            ..Options::default()
        }
    }

    fn preserves(self, name: &[u8]) -> bool {
        match class(name) {
            Class::User => true,
            Class::Acl => self.acls,
            Class::Privileged => self.privileged,
            Class::S3 => self.s3,
        }
    }
}

/// How far the contents of a copy are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The copier has created this directory, and will fill it.
    Created,
    /// An existing entry will get new contents or entries. It only loses access.
    Updating,
    /// The contents are complete.
    Complete,
}

/// One atomic change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Sets the permission bits.
    Mode(u16),
    /// Sets the owner, the group or both.
    Owner(Option<Uid>, Option<Gid>),
    /// Sets or removes an extended attribute or an ACL.
    Xattr(Vec<u8>, Option<Vec<u8>>),
    /// Sets the modification time.
    Time(Nanos),
}

/// The steps that the destination has refused. The next plan does without them.
#[derive(Clone, Debug, Default)]
pub struct Refused {
    user: bool,
    group: bool,
    mode: bool,
    xattrs: Vec<Vec<u8>>,
}

impl Refused {
    pub(crate) fn add(&mut self, step: &Step) {
        match step {
            // An owner may still choose one of their own groups.
            Step::Owner(Some(_), _) => self.user = true,
            Step::Owner(None, _) => self.group = true,
            Step::Mode(_) | Step::Time(_) => self.mode = true,
            Step::Xattr(name, _) => self.xattrs.push(name.clone()),
        }
    }

    fn has(&self, name: &[u8]) -> bool {
        self.xattrs.iter().any(|other| other == name)
    }
}

/// The result of [`plan`].
#[derive(Debug)]
pub struct Plan {
    /// The steps, in order. Each relies on those before it, so a refusal calls for a new plan.
    pub(crate) steps: Vec<Step>,
    /// The metadata that is left out on purpose.
    pub(crate) warnings: Vec<Mismatch>,
    /// The copy after the steps.
    pub(crate) result: Metadata,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    User,
    Acl,
    Privileged,
    S3,
}

fn class(name: &[u8]) -> Class {
    match name {
        _ if is_s3_setting(name) => Class::S3,
        _ if is_user(name) => Class::User,
        _ if is_acl(name) => Class::Acl,
        _ => Class::Privileged,
    }
}

/// Returns the mode and the extended attributes with which to create a copy. `group` is the group that it will get, if
/// that is known and it will inherit no ACL.
pub fn initial(wanted: &Metadata, group: Option<Gid>, options: Options) -> (u16, Xattrs) {
    let is_same =
        group.is_some_and(|gid| gid == wanted.gid || options.same_group && !options.group);
    let user = wanted
        .xattrs
        .iter()
        .filter(|(name, _)| class(name) == Class::User);
    let mut xattrs: Xattrs = user.cloned().collect();
    if is_same && options.acls && wanted.has_acl() {
        xattrs.extend(wanted.acl().map(|acl| (ACCESS.to_vec(), acl.to_bytes())));
    }
    // A program must not be set-ID before it has its final owner.
    let special = match wanted.kind {
        FileKind::Directory => SET_IDS | STICKY,
        _ => STICKY,
    };
    (
        (wanted.mode & special) | mode_without_acl(wanted, is_same, options),
        xattrs,
    )
}

/// Returns the steps that take a copy from `present` to `wanted`, as far as `stage` allows.
///
/// After each step, only an owner has access that neither `present` nor `wanted` grants. After the last one, no user
/// has more than `wanted` grants. Where the group or the ACL cannot be kept, the mode is narrowed to that end.
pub fn plan(
    wanted: &Metadata,
    present: &Metadata,
    options: Options,
    stage: Stage,
    refused: &Refused,
) -> Plan {
    // No group stands in for one that the copy may still get.
    let same_group = options.same_group && (!options.group || refused.group);
    let options = Options {
        same_group,
        ..options
    };
    let mut planner = Planner {
        wanted,
        options,
        refused,
        now: present.clone(),
        steps: Vec::new(),
    };
    // These grant access whatever the mode is, so they go first and come last.
    for (name, value) in present.xattrs.iter().filter(|_| options.s3) {
        if is_s3_setting(name) && wanted.xattr(name) != Some(value) && !refused.has(name) {
            planner.push(Step::Xattr(name.clone(), None));
        }
    }
    match stage {
        Stage::Created => planner.disinherit(),
        Stage::Updating => planner.restrict(),
        Stage::Complete => planner.complete(),
    }
    // It decides the shards of the subdirectories, so it cannot wait for them.
    if let Some(value) = wanted.xattr(PLACEMENT_XATTR)
        && planner.now.xattr(PLACEMENT_XATTR) != Some(value)
        && !refused.has(PLACEMENT_XATTR)
    {
        planner.push(Step::Xattr(PLACEMENT_XATTR.to_vec(), Some(value.to_vec())));
    }
    Plan {
        warnings: match stage {
            Stage::Complete => planner.warnings(),
            Stage::Created | Stage::Updating => Vec::new(),
        },
        steps: planner.steps,
        result: planner.now,
    }
}

/// Warns if a destination that keeps its own permissions may have readers that its source does not have.
pub(crate) fn exposure(wanted: &Metadata, present: &Metadata) -> Option<Mismatch> {
    let excess = present.mode & !widest_mode(wanted, present, Options::default());
    let text = "keeps its permissions, which let more users read it than its source";
    (excess & wanted.read_bits() != 0).then(|| Mismatch::new(Aspect::Mode, text))
}

/// The set-ID bits of a copy. A program must not run as another user or group than its source.
pub(crate) fn set_ids(wanted: &Metadata, copy: &Metadata, options: Options) -> u16 {
    let same_user = copy.uid == wanted.uid || options.same_user;
    let same_group = copy.gid == wanted.gid || options.same_user && options.same_group;
    let kept = match (same_user, same_group) {
        _ if wanted.kind == FileKind::Directory && !options.strips_directories => SET_IDS,
        (true, true) => SET_IDS,
        (true, false) => SET_UID,
        (false, _) => 0,
    };
    wanted.mode & kept
}

/// The permission bits of a copy that lacks the source's ACL. `is_same`: its group bits apply to the source's group and
/// to no other user.
fn mode_without_acl(wanted: &Metadata, is_same: bool, options: Options) -> u16 {
    if !is_same && (options.group || !wanted.is_public()) {
        return wanted.safe_mode();
    }
    // A named entry may also deny access, and its users now fall into one of these classes.
    let group = wanted.least(|whose| matches!(whose, Whose::Group | Whose::User(_)));
    let other =
        wanted.least(|whose| matches!(whose, Whose::Other | Whose::User(_) | Whose::NamedGroup(_)));
    (wanted.mode & 0o700) | (group << 3) | other
}

/// The source's ACL for a copy in the group `gid`.
fn acl_for(wanted: &Metadata, gid: Gid, options: Options) -> Option<Acl> {
    let acl = wanted.acl().filter(|acl| !acl.is_a_mode())?;
    if gid == wanted.gid || options.same_group {
        return Some(acl);
    }
    let limited = acl.entries().iter().map(|entry| {
        let limit = match entry.whose {
            Whose::Group => {
                wanted.least(|whose| matches!(whose, Whose::Other | Whose::NamedGroup(_)))
            }
            Whose::Other => wanted.least(|whose| whose == Whose::Group),
            _ => 7,
        };
        Entry {
            may: entry.may & limit,
            ..*entry
        }
    });
    // Fewer permissions cannot make a valid ACL invalid.
    Acl::from_entries(limited.collect()).ok()
}

/// The widest permission bits that `copy` can have with its present group and ACL.
fn widest_mode(wanted: &Metadata, copy: &Metadata, options: Options) -> u16 {
    match acl_for(wanted, copy.gid, options) {
        Some(acl) if copy.has_entries_of(&acl) => acl.mode(),
        _ => {
            let same_group = copy.gid == wanted.gid || options.same_group;
            mode_without_acl(wanted, same_group && !copy.has_acl(), options)
        }
    }
}

struct Planner<'a> {
    wanted: &'a Metadata,
    options: Options,
    refused: &'a Refused,
    /// The copy after `steps`.
    now: Metadata,
    steps: Vec<Step>,
}

impl Planner<'_> {
    fn push(&mut self, step: Step) {
        self.now.apply(&step);
        self.steps.push(step);
    }

    fn extend(&mut self, steps: impl IntoIterator<Item = Step>) {
        for step in steps {
            self.push(step);
        }
    }

    fn set_mode(&mut self, mode: u16) {
        if mode != self.now.mode && self.now.kind != FileKind::Symlink && !self.refused.mode {
            self.push(Step::Mode(mode));
        }
    }

    /// Takes the bits outside `limit` from the group and others. `loses_owner` also clears a program's set-ID bits.
    fn narrow(&mut self, limit: u16, loses_owner: bool) {
        let ids = match self.now.kind {
            FileKind::Directory => SET_IDS,
            _ if loses_owner => 0,
            _ => set_ids(self.wanted, &self.now, self.options),
        };
        let mut mode =
            (self.now.mode & (limit | 0o700 | STICKY | ids)) | (self.wanted.mode & STICKY);
        // Linux ignores an ACL whose mask is empty, and with it the entries that deny access.
        if self.now.has_acl() && mode & 0o070 == 0 && (self.now.mode | limit) & 0o070 != 0 {
            mode &= !0o007;
        }
        self.set_mode(mode);
    }

    fn widest_mode(&self) -> u16 {
        widest_mode(self.wanted, &self.now, self.options)
    }

    fn new_user(&self) -> Option<Uid> {
        Some(self.wanted.uid)
            .filter(|uid| self.options.user && !self.refused.user && *uid != self.now.uid)
    }

    /// The changes to the attributes of one class, except for the access ACL.
    fn xattr_steps(&self, of: Class) -> Vec<Step> {
        let is_due = |name: &[u8]| {
            class(name) == of
                && name != ACCESS
                && self.options.preserves(name)
                && !self.refused.has(name)
        };
        let prunes = self.options.prune || of == Class::Acl;
        let removed = (self.now.xattrs.iter())
            .filter(|(name, _)| prunes && is_due(name) && self.wanted.xattr(name).is_none())
            .map(|(name, _)| Step::Xattr(name.clone(), None));
        let set = (self.wanted.xattrs.iter())
            .filter(|(name, value)| is_due(name) && self.now.xattr(name) != Some(value))
            .map(|(name, value)| Step::Xattr(name.clone(), Some(value.clone())));
        removed.chain(set).collect()
    }

    /// Removes the ACLs that a new directory has inherited, because its entries would inherit them too.
    fn disinherit(&mut self) {
        for name in [ACCESS, DEFAULT] {
            if self.options.acls && self.now.xattr(name).is_some() && !self.refused.has(name) {
                self.narrow(self.wanted.safe_mode(), false);
                self.push(Step::Xattr(name.to_vec(), None));
            }
        }
    }

    fn restrict(&mut self) {
        // A former owner must not see the new contents. Root sees them anyway.
        let uid = self.new_user().filter(|_| self.now.uid != Uid(0));
        self.narrow(self.widest_mode(), uid.is_some());
        self.extend(uid.map(|uid| Step::Owner(Some(uid), None)));
    }

    /// `user.` attributes need write permission, which the owner, the ACL or the mode may take away. A change of owner
    /// clears set-ID bits and file capabilities. An ACL changes the mode.
    fn complete(&mut self) {
        let Planner {
            wanted,
            options,
            refused,
            ..
        } = *self;
        let uid = self.new_user();
        let gid =
            Some(wanted.gid).filter(|gid| options.group && !refused.group && *gid != self.now.gid);
        let owner = (uid.is_some() || gid.is_some()).then_some(Step::Owner(uid, gid));
        let acl = match acl_for(wanted, gid.unwrap_or(self.now.gid), options) {
            _ if !options.acls || refused.has(ACCESS) => None,
            Some(acl) if self.now.has_entries_of(&acl) => None,
            Some(acl) => Some(Step::Xattr(ACCESS.to_vec(), Some(acl.to_bytes()))),
            None => self
                .now
                .has_acl()
                .then(|| Step::Xattr(ACCESS.to_vec(), None)),
        };
        let user = self.xattr_steps(Class::User);
        if gid.is_some() || matches!(acl, Some(Step::Xattr(_, None))) {
            // The group bits are about to apply to other users.
            self.narrow(wanted.safe_mode(), owner.is_some());
        } else if owner.is_some() || acl.is_some() || !user.is_empty() {
            self.narrow(self.widest_mode(), owner.is_some());
        }
        if !user.is_empty() {
            self.set_mode(self.now.mode | OWNER_WRITES);
        }
        self.extend(user.into_iter().chain(owner));
        self.extend(self.xattr_steps(Class::Acl).into_iter().chain(acl));
        self.set_mode(self.final_mode());
        self.extend(self.xattr_steps(Class::Privileged));
        self.extend(self.xattr_steps(Class::S3));
        if wanted.mtime != self.now.mtime && !refused.mode {
            self.extend(wanted.mtime.map(Step::Time));
        }
    }

    fn final_mode(&self) -> u16 {
        self.widest_mode()
            | (self.wanted.mode & STICKY)
            | set_ids(self.wanted, &self.now, self.options)
    }

    fn warnings(&self) -> Vec<Mismatch> {
        let wanted = self.wanted;
        let now = &self.now;
        let has_acl = wanted.acl().is_some_and(|acl| now.has_entries_of(&acl));
        let mut warnings = Vec::new();
        for (name, value) in &wanted.xattrs {
            let is_there = if name == ACCESS { has_acl } else { now.xattr(name) == Some(value) };
            if !is_there && !self.options.preserves(name) {
                warnings.push(Mismatch::left_out(name));
            }
        }
        if now.kind == FileKind::Symlink || self.refused.mode {
            return warnings;
        }
        let (found, mode) = (now.mode.into(), wanted.mode.into());
        if (now.mode ^ wanted.mode) & 0o777 != 0 {
            let cause =
                "its group or ACL is not the original's, so other users would have gained access";
            warnings.push(Mismatch::mode(found, mode, cause));
        } else if found != mode {
            warnings.push(Mismatch::set_ids(found, mode));
        }
        warnings
    }
}
