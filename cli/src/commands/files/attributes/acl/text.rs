//! The text form of ACL entries, as setfacl(1) reads and getfacl(1) prints them.

use crate::error::UsageError;
use crate::files::owners::Owners;
use anyhow::Result;
use quarry_client::AclEntry;
use quarry_common::acl::{Acl, Entry, Whose};
use quarry_common::ids::{Gid, Uid};

/// An entry as it was typed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Typed {
    entry: AclEntry,
    /// `X`: execute permission if the file is a directory or has any execute bit set.
    executes_if_executable: bool,
}

impl Typed {
    /// The entry for one file.
    pub fn resolve(mut self, is_executable: bool) -> AclEntry {
        self.entry.entry.may |= u16::from(self.executes_if_executable && is_executable);
        self.entry
    }
}

/// Parses entries that are separated by commas or lines, so that the output of getfacl is valid.
///
/// # Errors
/// [`UsageError`] for an invalid entry; an unknown user or group.
pub fn parse(
    text: &str,
    all_default: bool,
    needs_permissions: bool,
    owners: &Owners,
) -> Result<Vec<Typed>> {
    let lines = text
        .split(['\n', '\r'])
        .filter_map(|line| line.split('#').next());
    let words = lines.flat_map(|line| line.split(',')).map(str::trim);
    let entries = words
        .filter(|word| !word.is_empty())
        .map(|word| parse_entry(word, all_default, needs_permissions, owners))
        .collect::<Result<Vec<_>>>()?;
    if entries.is_empty() {
        Err(UsageError::new("no ACL entries: expected, for example, user:anna:rw").into())
    } else {
        Ok(entries)
    }
}

fn parse_entry(
    word: &str,
    all_default: bool,
    needs_permissions: bool,
    owners: &Owners,
) -> Result<Typed> {
    let invalid = |problem: &str| UsageError::new(format!("invalid ACL entry {word:?}: {problem}"));
    let fields: Vec<&str> = word.split(':').map(str::trim).collect();
    let (is_default, fields) = match fields.as_slice() {
        ["d" | "default", rest @ ..] => (true, rest),
        all => (all_default, all),
    };
    let (tag, name, permissions) = match *fields {
        [tag @ ("m" | "mask" | "o" | "other"), permissions] => (tag, "", permissions),
        [tag, name, permissions] => (tag, name, permissions),
        [tag, name] => (tag, name, ""),
        [tag] => (tag, "", ""),
        _ => {
            return Err(
                invalid("expected [default:]user|group|mask|other:[NAME]:PERMISSIONS").into(),
            );
        }
    };
    let whose = match (tag, name, name.parse::<u32>()) {
        ("u" | "user", "", _) => Whose::Owner,
        ("u" | "user", _, Ok(uid)) => Whose::User(Uid(uid)),
        ("u" | "user", ..) => Whose::User(owners.user(name)?.0),
        ("g" | "group", "", _) => Whose::Group,
        ("g" | "group", _, Ok(gid)) => Whose::NamedGroup(Gid(gid)),
        ("g" | "group", ..) => Whose::NamedGroup(owners.group(name)?),
        ("m" | "mask", "", _) => Whose::Mask,
        ("o" | "other", "", _) => Whose::Other,
        _ => return Err(invalid("expected user:[NAME], group:[NAME], mask: or other:").into()),
    };
    let letter = |letter: char, bit: u16| u16::from(permissions.contains(letter)) * bit;
    let may = match permissions.as_bytes() {
        [] if needs_permissions => return Err(invalid("missing permissions, such as :rw").into()),
        [digit @ b'0'..=b'7'] => u16::from(digit - b'0'),
        letters if letters.iter().all(|one| b"rwxX-".contains(one)) => {
            letter('r', 4) | letter('w', 2) | letter('x', 1)
        }
        _ => return Err(invalid("permissions are r, w, x, X and -, or one octal digit").into()),
    };
    Ok(Typed {
        entry: AclEntry {
            is_default,
            entry: Entry { whose, may },
        },
        executes_if_executable: permissions.contains('X'),
    })
}

/// The class of an entry, and the name or number of its user or group if it has one.
pub fn subject(whose: Whose, owners: Option<&Owners>) -> (&'static str, Option<String>) {
    let or_number = |name: Option<String>, id: u32| Some(name.unwrap_or_else(|| id.to_string()));
    match whose {
        Whose::Owner => ("user", None),
        Whose::User(uid) => (
            "user",
            or_number(owners.and_then(|all| all.user_name(uid)), uid.0),
        ),
        Whose::Group => ("group", None),
        Whose::NamedGroup(gid) => (
            "group",
            or_number(owners.and_then(|all| all.group_name(gid)), gid.0),
        ),
        Whose::Mask => ("mask", None),
        Whose::Other => ("other", None),
    }
}

/// Permission bits as `rwx`.
pub fn permissions(may: u16) -> String {
    let letter = |(bit, letter): (u16, char)| if may & bit != 0 { letter } else { '-' };
    [(4, 'r'), (2, 'w'), (1, 'x')].map(letter).iter().collect()
}

/// The effective permissions of an entry, after the mask.
pub fn effective(acl: &Acl, entry: &Entry) -> u16 {
    match entry.whose {
        Whose::Owner | Whose::Mask | Whose::Other => entry.may,
        _ => entry.may & acl.mask(),
    }
}

/// One line for each entry.
pub fn lines(acl: &Acl, prefix: &str, owners: Option<&Owners>) -> String {
    let line = |entry: &Entry| {
        let (tag, name) = subject(entry.whose, owners);
        let comment = match effective(acl, entry) {
            may if may == entry.may => String::new(),
            may => format!("\t#effective:{}", permissions(may)),
        };
        let name = name.unwrap_or_default();
        format!("{prefix}{tag}:{name}:{}{comment}\n", permissions(entry.may))
    };
    acl.entries().iter().map(line).collect()
}
