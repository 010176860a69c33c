//! POSIX access control lists as in Linux (acl(5)), and their encoding as extended attributes.
//!
//! The owner, other and mask entries (the group entry if there is no mask) duplicate the file's mode. The
//! mode wins: a stored ACL is read [with the current mode applied](Acl::with_mode), so chmod(2) only has to
//! change the mode.

use crate::error::{Code, Error, Result};
use crate::ids::{Gid, Uid};

/// The extended attribute that holds a file's access ACL.
pub const ACCESS: &[u8] = b"system.posix_acl_access";

/// The extended attribute that holds a directory's default ACL, which new entries inherit.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";

/// The version of the layout, in its first four bytes. Everything is little-endian.
const LAYOUT: u32 = 2;

/// The lengths of the header (the version) and of an entry (tag, permissions and id).
const HEAD_LEN: usize = 4;
const ENTRY_LEN: usize = 8;

/// The id of entries without one.
const NO_ID: u32 = u32::MAX;

/// The subject of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Whose {
    /// The owner.
    Owner,
    /// A user named by uid.
    User(Uid),
    /// The group of the file.
    Group,
    /// A group named by gid.
    NamedGroup(Gid),
    /// The upper bound on the permissions of named users and of all groups.
    Mask,
    /// All other users.
    Other,
}

impl Whose {
    fn of(tag: u16, id: u32) -> Option<Whose> {
        Some(match tag {
            0x01 => Whose::Owner,
            0x02 => Whose::User(Uid(id)),
            0x04 => Whose::Group,
            0x08 => Whose::NamedGroup(Gid(id)),
            0x10 => Whose::Mask,
            0x20 => Whose::Other,
            _ => return None,
        })
    }

    fn parts(self) -> (u16, u32) {
        match self {
            Whose::Owner => (0x01, NO_ID),
            Whose::User(uid) => (0x02, uid.0),
            Whose::Group => (0x04, NO_ID),
            Whose::NamedGroup(gid) => (0x08, gid.0),
            Whose::Mask => (0x10, NO_ID),
            Whose::Other => (0x20, NO_ID),
        }
    }

    /// The position of such entries in an ACL.
    fn rank(self) -> u8 {
        match self {
            Whose::Owner => 0,
            Whose::User(_) => 1,
            Whose::Group => 2,
            Whose::NamedGroup(_) => 3,
            Whose::Mask => 4,
            Whose::Other => 5,
        }
    }

    fn is_named(self) -> bool {
        matches!(self, Whose::User(_) | Whose::NamedGroup(_))
    }
}

/// An ACL entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The user, group or class that the entry applies to.
    pub whose: Whose,
    /// The entry's `rwx` permission bits.
    pub may: u16,
}

/// A valid ACL: owner, users, group, groups, mask and others, in this order. Owner, group and others appear exactly
/// once, and so does the mask if there are named entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl(Vec<Entry>);

/// Why the value of an attribute is not an access control list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AclFault {
    /// The header names this unsupported version.
    #[error("invalid access control list: expected version {LAYOUT}, found {0}")]
    Version(u32),
    /// The value is shorter than its header.
    #[error("invalid access control list: it is too short")]
    TooShort,
    /// The last entry is incomplete.
    #[error("invalid access control list: the last entry is truncated")]
    Truncated,
    /// An entry is of an unknown kind.
    #[error("invalid access control list: an entry has an unknown tag")]
    UnknownTag,
    /// An entry has bits other than `rwx`.
    #[error(
        "invalid access control list: an entry has permissions other than read, write and execute"
    )]
    UnknownPermissions,
    /// A named user or group has no id.
    #[error("invalid access control list: a named entry has no valid user or group id")]
    MissingId,
    /// Entries are out of order or duplicated.
    #[error("invalid access control list: entries are out of order or duplicated")]
    OutOfOrder,
    /// The entry for the owner, the group or others is missing.
    #[error("invalid access control list: the owner, group and other entries are required")]
    MissingClass,
    /// The ACL has named entries but no mask.
    #[error("invalid access control list: named users and groups require a mask entry")]
    MissingMask,
}

impl AclFault {
    /// The code for the errno that Linux returns.
    pub fn code(self) -> Code {
        match self {
            AclFault::Version(_) => Code::NotSupported,
            _ => Code::Invalid,
        }
    }
}

impl Acl {
    /// Parses the value of an attribute. Returns `None` if it has no entries.
    ///
    /// # Errors
    /// `NotSupported` for another version; `Invalid` for invalid entries, as in Linux.
    pub fn parse(value: &[u8]) -> Result<Option<Acl>> {
        Acl::decode(value).map_err(|fault| Error::new(fault.code(), fault.to_string()))
    }

    /// [`Acl::parse`] with a typed error.
    pub fn decode(value: &[u8]) -> Result<Option<Acl>, AclFault> {
        if value.is_empty() {
            return Ok(None);
        }
        let Some((head, rest)) = value.split_first_chunk::<HEAD_LEN>() else {
            return Err(AclFault::TooShort);
        };
        let layout = u32::from_le_bytes(*head);
        if layout != LAYOUT {
            return Err(AclFault::Version(layout));
        }
        let (entries, []) = rest.as_chunks::<ENTRY_LEN>() else {
            return Err(AclFault::Truncated);
        };
        if entries.is_empty() {
            return Ok(None);
        }
        let mut list = Vec::with_capacity(entries.len());
        for [tag0, tag1, may0, may1, id @ ..] in entries {
            let tag = u16::from_le_bytes([*tag0, *tag1]);
            let may = u16::from_le_bytes([*may0, *may1]);
            let Some(whose) = Whose::of(tag, u32::from_le_bytes(*id)) else {
                return Err(AclFault::UnknownTag);
            };
            if may > 7 {
                return Err(AclFault::UnknownPermissions);
            }
            if matches!(
                whose,
                Whose::User(Uid(NO_ID)) | Whose::NamedGroup(Gid(NO_ID))
            ) {
                return Err(AclFault::MissingId);
            }
            list.push(Entry { whose, may });
        }
        let in_order = |pair: &[Entry]| {
            let (one, next) = (pair[0].whose, pair[1].whose);
            one.rank() < next.rank() || one.rank() == next.rank() && one.is_named()
        };
        if !list.windows(2).all(in_order) {
            return Err(AclFault::OutOfOrder);
        }
        let has = |whose| list.iter().any(|entry| entry.whose == whose);
        if ![Whose::Owner, Whose::Group, Whose::Other]
            .into_iter()
            .all(has)
        {
            return Err(AclFault::MissingClass);
        }
        if list.iter().any(|entry| entry.whose.is_named()) && !has(Whose::Mask) {
            return Err(AclFault::MissingMask);
        }
        Ok(Some(Acl(list)))
    }

    /// Builds an ACL from entries in any order.
    ///
    /// # Errors
    /// `Invalid` if a required entry is missing or an entry is invalid.
    pub fn from_entries(mut entries: Vec<Entry>) -> Result<Acl> {
        entries.sort_by_key(|entry| entry.whose.parts());
        let missing = || Error::new(Code::Invalid, AclFault::MissingClass.to_string());
        Acl::parse(&Acl(entries).to_bytes())?.ok_or_else(missing)
    }

    /// The ACL that grants the same as `mode`.
    pub fn of_mode(mode: u16) -> Acl {
        let classes = [(Whose::Owner, 6), (Whose::Group, 3), (Whose::Other, 0)];
        let entry = |(whose, shift): (Whose, u16)| Entry {
            whose,
            may: (mode >> shift) & 7,
        };
        Acl(classes.map(entry).to_vec())
    }

    /// The value of the attribute.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = LAYOUT.to_le_bytes().to_vec();
        for entry in &self.0 {
            let (tag, id) = entry.whose.parts();
            bytes.extend_from_slice(&tag.to_le_bytes());
            bytes.extend_from_slice(&entry.may.to_le_bytes());
            bytes.extend_from_slice(&id.to_le_bytes());
        }
        bytes
    }

    /// The entries.
    pub fn entries(&self) -> &[Entry] {
        &self.0
    }

    /// The upper bound on the permissions of all entries except the owner and others.
    pub fn mask(&self) -> u16 {
        let mask = self.0.iter().find(|entry| entry.whose == Whose::Mask);
        mask.map_or(7, |mask| mask.may)
    }

    /// Whether a mode alone can express this ACL.
    pub fn is_a_mode(&self) -> bool {
        self.0.len() == 3
    }

    /// The position of an entry's bits in a mode, if the mode has them.
    fn shift(&self, whose: Whose) -> Option<u32> {
        let has_mask = self.0.iter().any(|entry| entry.whose == Whose::Mask);
        match whose {
            Whose::Owner => Some(6),
            Whose::Mask => Some(3),
            Whose::Group if !has_mask => Some(3),
            Whose::Other => Some(0),
            Whose::Group | Whose::User(_) | Whose::NamedGroup(_) => None,
        }
    }

    /// The equivalent mode: the bits of owner, mask (or group) and others.
    pub fn mode(&self) -> u16 {
        let bits = self
            .0
            .iter()
            .filter_map(|entry| Some(entry.may << self.shift(entry.whose)?));
        bits.fold(0, |mode, bits| mode | bits)
    }

    /// This ACL with the bits of `mode` applied.
    #[must_use]
    pub fn with_mode(&self, mode: u16) -> Acl {
        let entries = self.0.iter().map(|entry| Entry {
            may: match self.shift(entry.whose) {
                Some(shift) => mode >> shift & 7,
                None => entry.may,
            },
            ..*entry
        });
        Acl(entries.collect())
    }

    /// This ACL with its uids and gids mapped.
    #[must_use]
    pub fn with_ids(&self, uid: impl Fn(Uid) -> Uid, gid: impl Fn(Gid) -> Gid) -> Acl {
        let entries = self.0.iter().map(|entry| Entry {
            whose: match entry.whose {
                Whose::User(of) => Whose::User(uid(of)),
                Whose::NamedGroup(of) => Whose::NamedGroup(gid(of)),
                other => other,
            },
            ..*entry
        });
        Acl(entries.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(entries: &[(u16, u16, u32)]) -> Vec<u8> {
        let mut bytes = vec![2, 0, 0, 0];
        for (tag, may, id) in entries {
            bytes.extend(tag.to_le_bytes());
            bytes.extend(may.to_le_bytes());
            bytes.extend(id.to_le_bytes());
        }
        bytes
    }

    const NONE: u32 = u32::MAX;

    /// The result of `setfacl -m u:1000:rwx,g:7:r` on mode 0640.
    const NAMED: [(u16, u16, u32); 6] = [
        (1, 6, NONE),
        (2, 7, 1000),
        (4, 4, NONE),
        (8, 4, 7),
        (16, 7, NONE),
        (32, 0, NONE),
    ];

    #[test]
    fn a_list_is_read_and_written_as_linux_lays_it_out() {
        let value = bytes(&NAMED);
        let acl = Acl::parse(&value).unwrap().unwrap();
        assert_eq!(acl.to_bytes(), value);
        assert_eq!((acl.mode(), acl.mask(), acl.is_a_mode()), (0o670, 7, false));
        let user = Entry {
            whose: Whose::User(Uid(1000)),
            may: 7,
        };
        assert_eq!(acl.entries()[1], user);
        let cut = acl.with_mode(0o6751);
        let mays: Vec<u16> = cut.entries().iter().map(|entry| entry.may).collect();
        assert_eq!(mays, [7, 7, 4, 4, 5, 1], "owner, mask and others alone");
        let small = Acl::parse(&bytes(&[(1, 6, NONE), (4, 4, NONE), (32, 0, NONE)]));
        let small = small.unwrap().unwrap();
        assert!(small.is_a_mode());
        assert_eq!(small.with_mode(0o777).mode(), 0o777);
        assert_eq!(Acl::parse(b""), Ok(None));
        assert_eq!(Acl::parse(&bytes(&[])), Ok(None));
    }

    #[test]
    fn invalid_acls_are_refused() {
        let without = |at: usize| {
            let mut entries = NAMED.to_vec();
            entries.remove(at);
            bytes(&entries)
        };
        let with = |at: usize, entry| {
            let mut entries = NAMED.to_vec();
            entries[at] = entry;
            bytes(&entries)
        };
        let mut swapped = NAMED;
        swapped.swap(1, 2);
        let mut twice = NAMED.to_vec();
        twice.insert(1, NAMED[0]);
        for (what, value) in [
            ("no owner", without(0)),
            ("no group", without(2)),
            ("no mask", without(4)),
            ("no others", without(5)),
            ("order", bytes(&swapped)),
            ("two owners", bytes(&twice)),
            ("a tag", with(1, (64, 7, 5))),
            ("more than rwx", with(1, (2, 8, 5))),
            ("nobody", with(1, (2, 7, NONE))),
            ("cut off", bytes(&NAMED)[..20].to_vec()),
            ("short", vec![2, 0]),
        ] {
            let refused = Acl::parse(&value).unwrap_err();
            assert_eq!(refused.code, Code::Invalid, "{what}");
        }
        let refused = Acl::parse(&[1, 0, 0, 0]).unwrap_err();
        assert_eq!(refused.code, Code::NotSupported);
        // The kernel accepts a duplicate user, and uses the first entry.
        let mut twice = NAMED.to_vec();
        twice.insert(1, NAMED[1]);
        assert!(Acl::parse(&bytes(&twice)).is_ok());
    }
}
