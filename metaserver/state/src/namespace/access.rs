//! Applies the [permission rules](quarry_common::permissions) to inode records, and builds the refusals.

use crate::format::access_mask::AccessMask;
use crate::format::records::InodeRecord;
use crate::format::refusal::{OwnerAction, Refusal, Subject};
use quarry_common::acl::Acl;
use quarry_common::ids::Gid;
use quarry_common::permissions::Ownership;
use quarry_common::wire::meta::Caller;
use quarry_common::{Code, Error, Result};

/// Whether the caller is in that group.
pub fn in_group(caller: &Caller, gid: Gid) -> bool {
    caller.gids.contains(&gid)
}

/// The attributes of an inode on which the [rules](quarry_common::permissions) depend.
pub fn ownership(record: &InodeRecord) -> Ownership {
    Ownership {
        kind: record.kind,
        mode: record.mode,
        uid: record.uid,
        gid: record.gid,
    }
}

/// Whether the caller may act as the owner.
pub fn owns(caller: &Caller, record: &InodeRecord) -> bool {
    ownership(record).is_owned_by(caller)
}

/// Whether mode and ACL allow the requested access.
pub fn permits(caller: &Caller, record: &InodeRecord, acl: Option<&Acl>, want: AccessMask) -> bool {
    ownership(record).permits(caller, acl, want.0)
}

/// Whether the sticky bit of `directory` lets the caller remove or rename the name of `victim`.
pub fn sticky_permits(caller: &Caller, directory: &InodeRecord, victim: &InodeRecord) -> bool {
    !ownership(directory).is_sticky_for(caller) || owns(caller, victim)
}

/// Fails with `AccessDenied` unless the mode and ACL allow the access.
pub fn check(
    caller: &Caller,
    record: &InodeRecord,
    acl: Option<&Acl>,
    want: AccessMask,
) -> Result<()> {
    if permits(caller, record, acl, want) {
        return Ok(());
    }
    Err(denied(caller, record, acl, want).into())
}

pub(crate) fn denied(
    caller: &Caller,
    record: &InodeRecord,
    acl: Option<&Acl>,
    want: AccessMask,
) -> Refusal {
    Refusal::Denied {
        user: caller.uid,
        want,
        file: Subject::of(record),
        mode: record.mode,
        has_acl: acl.is_some(),
        owner: record.uid,
        group: record.gid,
    }
}

/// Fails with `AccessDenied` unless the caller may read or write the file, which locking requires.
pub fn check_lock(caller: &Caller, record: &InodeRecord, acl: Option<&Acl>) -> Result<()> {
    if permits(caller, record, acl, AccessMask::WRITE) {
        Ok(())
    } else {
        check(caller, record, acl, AccessMask::READ)
    }
}

/// Refuses with `NotPermitted` a caller who is not the owner.
pub(crate) fn require_owner(
    caller: &Caller,
    record: &InodeRecord,
    action: OwnerAction,
) -> Result<()> {
    if owns(caller, record) {
        return Ok(());
    }
    let owner = record.uid;
    let file = Subject::of(record);
    Err(Refusal::NotOwner {
        owner,
        action,
        file,
    }
    .into())
}

/// Refuses with `NotPermitted` a caller who is not the owner. `doing` describes the action in free text, so the error
/// must not be stored at feature level 1.
pub fn check_owner(caller: &Caller, record: &InodeRecord, doing: &str) -> Result<()> {
    if owns(caller, record) {
        return Ok(());
    }
    let owner = record.uid;
    let file = shown(record);
    let text = format!("only the owner, user {owner}, may {doing} {file}");
    Err(Error::new(Code::NotPermitted, text))
}

/// Fails with `NotPermitted` if the sticky bit forbids the removal.
pub fn check_sticky(caller: &Caller, directory: &InodeRecord, victim: &InodeRecord) -> Result<()> {
    if sticky_permits(caller, directory, victim) {
        return Ok(());
    }
    let user = caller.uid;
    let file = Subject::of(victim);
    Err(Refusal::Sticky { user, file }.into())
}

/// Describes an inode by its primary name, for messages.
pub fn shown(record: &InodeRecord) -> String {
    Subject::of(record).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{root, user};
    use quarry_common::ids::{Uid, Version};
    use quarry_common::time::Nanos;
    use quarry_common::wire::meta::FileKind;

    fn owned(kind: FileKind, mode: u16, uid: u32, gid: u32) -> InodeRecord {
        InodeRecord::new(kind, mode, Uid(uid), Gid(gid), Version(1), Nanos(1))
    }

    #[test]
    fn the_first_class_of_a_caller_decides() {
        let owner = user(1, &[9]);
        let member = user(2, &[9, 5]);
        let other = user(3, &[9]);
        // The mode, and the rights of the owner, a group member and others.
        for (mode, expected) in [
            (0o000, ["---", "---", "---"]),
            (0o754, ["rwx", "r-x", "r--"]),
            (0o077, ["---", "rwx", "rwx"]),
            (0o707, ["rwx", "---", "rwx"]),
            (0o421, ["r--", "-w-", "--x"]),
            (0o7000, ["---", "---", "---"]),
        ] {
            let record = owned(FileKind::File, mode, 1, 5);
            for (caller, expected) in [&owner, &member, &other].into_iter().zip(expected) {
                for (letter, want) in [
                    ('r', AccessMask::READ),
                    ('w', AccessMask::WRITE),
                    ('x', AccessMask::SEARCH),
                ] {
                    let allowed = expected.contains(letter);
                    assert_eq!(
                        permits(caller, &record, None, want),
                        allowed,
                        "{mode:o} {letter} {caller:?}"
                    );
                    assert_eq!(check(caller, &record, None, want).is_ok(), allowed);
                }
                let both = expected.contains('w') && expected.contains('x');
                assert_eq!(
                    permits(caller, &record, None, AccessMask::CHANGE_NAMES),
                    both
                );
                assert!(permits(&root(), &record, None, AccessMask(7)));
            }
        }
    }

    /// Parses entries such as `u1:rwx`. One without a number is for the owner or the group, and `m` is the mask.
    fn acl(text: &str) -> Acl {
        let mut value = vec![2, 0, 0, 0];
        for word in text.split(' ') {
            let (whose, letters) = word.split_once(':').unwrap();
            let id = whose[1..].parse::<u32>().ok();
            let tag: u16 = match (&whose[..1], id) {
                ("u", None) => 1,
                ("u", Some(_)) => 2,
                ("g", None) => 4,
                ("g", Some(_)) => 8,
                ("m", _) => 16,
                _ => 32,
            };
            let bit = |letter, bit| if letters.contains(letter) { bit } else { 0u16 };
            let may = bit('r', 4) | bit('w', 2) | bit('x', 1);
            value.extend(tag.to_le_bytes());
            value.extend(may.to_le_bytes());
            value.extend(id.unwrap_or(u32::MAX).to_le_bytes());
        }
        Acl::parse(&value).unwrap().unwrap()
    }

    #[test]
    fn acl_entries_are_checked_in_posix_order() {
        const READS: AccessMask = AccessMask::READ;
        const WRITES: AccessMask = AccessMask::WRITE;
        const BOTH: AccessMask = AccessMask(6);
        // Owner 1, group 5.
        for (text, (uid, gids), want, allowed) in [
            ("u:r u1:rw g: m:rw o:rw", (1, &[][..]), WRITES, false),
            ("u:rw u2:r g:rw m:rw o:rw", (2, &[5]), WRITES, false),
            ("u:rw u2:r g:rw m:rw o:rw", (2, &[5]), READS, true),
            ("u:rw u2:rw g:r m:r o:rw", (2, &[]), WRITES, false),
            ("u:rw u2:rw g:r m:r o:rw", (3, &[]), WRITES, true),
            ("u:rw g:r g6:w m:rw o:rw", (3, &[5, 6]), READS, true),
            ("u:rw g:r g6:w m:rw o:rw", (3, &[5, 6]), WRITES, true),
            // No single group may do both.
            ("u:rw g:r g6:w m:rw o:rw", (3, &[5, 6]), BOTH, false),
            ("u:rw g:r g6: m:rw o:rw", (3, &[6]), READS, false),
            ("u:rw g:rw g6:rw m:r o:rw", (3, &[6]), WRITES, false),
            ("u:rw g:rw m:r o:", (3, &[5]), WRITES, false),
            ("u:rw g:r o:rw", (3, &[5]), WRITES, false),
            ("u: u2: g: m:r o:r", (3, &[]), READS, true),
            // With an empty mask, only the mode applies.
            ("u:rw u2:rw g:rw m: o:r", (2, &[]), READS, true),
        ] {
            let list = acl(text);
            let record = owned(FileKind::File, list.mode(), 1, 5);
            let caller = user(uid, gids);
            let found = permits(&caller, &record, Some(&list), want);
            assert_eq!(found, allowed, "{text} {caller:?} {want:?}");
            assert!(permits(&root(), &record, Some(&list), AccessMask(7)));
        }
        // A later change of the mode overrides the entries for owner, mask and others.
        let list = acl("u:rw u2:rw g:r m:rw o:rw");
        let record = owned(FileKind::File, 0o640, 1, 5);
        assert!(!permits(&user(2, &[]), &record, Some(&list), WRITES));
        assert!(permits(&user(2, &[]), &record, Some(&list), READS));
        assert!(!permits(&user(3, &[]), &record, Some(&list), READS));
    }

    #[test]
    fn the_sticky_bit_is_for_the_owners_of_file_and_directory() {
        for (mode, directory_owner, file_owner, caller, allowed) in [
            (0o777, 1, 1, user(3, &[]), true),
            (0o1777, 1, 2, user(3, &[]), false),
            (0o1777, 3, 2, user(3, &[]), true),
            (0o1777, 1, 3, user(3, &[]), true),
            (0o1777, 1, 2, root(), true),
        ] {
            let directory = owned(FileKind::Directory, mode, directory_owner, 0);
            let file = owned(FileKind::File, 0o777, file_owner, 0);
            assert_eq!(
                sticky_permits(&caller, &directory, &file),
                allowed,
                "{mode:o} {caller:?}"
            );
            assert_eq!(check_sticky(&caller, &directory, &file).is_ok(), allowed);
        }
    }
}
