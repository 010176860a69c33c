//! Describes how the metadata of a copy differs from that of its original.

use crate::client::namespace::escape::escaped;
use quarry_common::error::{Code, Error};
use quarry_common::wire::meta::object::OWNER_XATTRS;
use std::fmt::{self, Display};

/// The end of a warning about a setting of S3.
const S3_CAUSE: &str = "such a setting belongs to one bucket or object";

/// The part of the metadata that differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Aspect {
    /// The owner or the group.
    Owner,
    /// The permission bits, including set-user-ID and set-group-ID.
    Mode,
    /// The modification time, by more than rounding.
    Time,
    /// The modification time was rounded to the file system's resolution.
    TimePrecision,
    /// An access control list.
    Acl,
    /// One extended attribute.
    Xattr,
    /// The file system has no extended attributes at all.
    XattrSupport,
    /// A hard link became a separate file.
    HardLink,
}

/// One difference between a copy, whose contents are complete, and its original.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// The part of the metadata that differs.
    pub aspect: Aspect,
    /// True if the caller asked for the value and the target denied it. False if the target cannot represent the value,
    /// or the caller did not ask for it.
    pub refused: bool,
    /// The difference and its cause, without the file's name.
    pub text: String,
}

impl Mismatch {
    /// The warning for a directory that a restore does not open.
    #[doc(hidden)]
    pub fn stays_private() -> Mismatch {
        Mismatch::new(
            Aspect::Acl,
            "has become more private, and stays so: --reopen restores its former permissions",
        )
    }

    pub(super) fn new(aspect: Aspect, text: impl Into<String>) -> Mismatch {
        Mismatch {
            aspect,
            refused: false,
            text: text.into(),
        }
    }

    pub(super) fn refused(aspect: Aspect, text: String) -> Mismatch {
        Mismatch {
            refused: true,
            ..Mismatch::new(aspect, text)
        }
    }

    /// A file was copied again because the target cannot make the hard link.
    pub fn hard_link() -> Mismatch {
        let text = "is a separate copy, because the file system cannot create the hard link";
        Mismatch::new(Aspect::HardLink, text)
    }

    pub(super) fn owner(found: (u32, u32), wanted: (u32, u32), cause: impl Display) -> Mismatch {
        let text = format!(
            "has owner {}:{} instead of {}:{}: {cause}",
            found.0, found.1, wanted.0, wanted.1
        );
        Mismatch::refused(Aspect::Owner, text)
    }

    pub(super) fn mode(found: u32, wanted: u32, cause: impl Display) -> Mismatch {
        let text = format!("has mode {found:04o} instead of {wanted:04o}: {cause}");
        Mismatch::new(Aspect::Mode, text)
    }

    /// A copy would have run as another user or group than its original.
    pub(super) fn set_ids(found: u32, wanted: u32) -> Mismatch {
        let cause = "set-user-ID and set-group-ID are kept only with the original owner and group";
        Mismatch::mode(found, wanted, cause)
    }

    /// The target rejected an extended attribute or an ACL.
    pub(super) fn rejected(name: &[u8], cause: impl Display) -> Mismatch {
        let (aspect, what) = describe(name);
        Mismatch::refused(aspect, format!("lacks {what}: {cause}"))
    }

    /// The target refused to set an extended attribute or an ACL, or to remove one that is not wanted.
    pub(super) fn unchanged(name: &[u8], is_wanted: bool, cause: impl Display) -> Mismatch {
        if is_wanted {
            return Mismatch::rejected(name, cause);
        }
        let (aspect, what) = describe(name);
        Mismatch::refused(
            aspect,
            format!("keeps {what}, which the original does not have: {cause}"),
        )
    }

    /// Identifies the warnings that a summary may count together. Each setting of S3 has its own topic.
    #[doc(hidden)]
    pub fn topic(&self) -> (Aspect, Option<String>) {
        (
            self.aspect,
            self.text.ends_with(S3_CAUSE).then(|| self.text.clone()),
        )
    }

    /// An extended attribute or an ACL is a setting of S3, or is preserved only together with owners.
    pub(super) fn left_out(name: &[u8]) -> Mismatch {
        if let Some(setting) = name.strip_prefix(OWNER_XATTRS) {
            let what = match setting {
                b"acl" => "public ACL",
                b"policy" => "bucket policy",
                b"lifecycle" => "lifecycle rules",
                b"cors" => "CORS rules",
                b"tags" => "bucket tags",
                _ => "settings",
            };
            return Mismatch::new(
                Aspect::Xattr,
                format!("was copied without its S3 {what}: {S3_CAUSE}"),
            );
        }
        let (aspect, what) = describe(name);
        let text = format!("{what} was not copied: it is preserved only together with owners");
        Mismatch::new(aspect, text)
    }
}

impl Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn describe(name: &[u8]) -> (Aspect, String) {
    match name {
        quarry_common::acl::ACCESS => (Aspect::Acl, "its ACL".to_owned()),
        quarry_common::acl::DEFAULT => (Aspect::Acl, "its default ACL".to_owned()),
        _ => (
            Aspect::Xattr,
            format!("the extended attribute {}", escaped(name)),
        ),
    }
}

/// Combines the refusals among `mismatches` into one error about the file `name`.
pub(super) fn refusal(name: impl Display, mismatches: &[Mismatch]) -> Option<Error> {
    let refused: Vec<&Mismatch> = mismatches.iter().filter(|one| one.refused).collect();
    let code = match refused.first()?.aspect {
        Aspect::Acl | Aspect::Xattr => Code::NoAttribute,
        _ => Code::NotPermitted,
    };
    let texts: Vec<&str> = refused.iter().map(|one| &one.text[..]).collect();
    let text = format!("{name}: was copied, but {}", texts.join("; "));
    Some(Error::new(code, text))
}
