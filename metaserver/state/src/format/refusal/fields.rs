//! The types of the fields of a refusal. They display in the current wording.

use crate::format::keys;
use crate::format::records::InodeRecord;
use crate::format::text::quoted;
use quarry_common::limits::INLINE_LEN_MAX;
use std::fmt;

/// The name of a file, attribute or snapshot.
#[derive(Debug)]
pub(crate) struct Name(Vec<u8>);

impl Name {
    pub(crate) fn of(name: &[u8]) -> Name {
        Name(name.to_vec())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        quoted(&self.0).fmt(f)
    }
}

/// An inode, identified by its primary name.
#[derive(Debug)]
pub(crate) enum Subject {
    Named(Name),
    Removed(Name),
    Root,
    Unnamed,
}

impl Subject {
    pub(crate) fn of(record: &InodeRecord) -> Subject {
        if let Some(key) = record.removed_name() {
            let name = keys::parse_removed(key).map_or(key, |(_, name, _)| name);
            return Subject::Removed(Name::of(name));
        }
        match (record.name.is_empty(), record.is_directory()) {
            (true, true) => Subject::Root,
            (true, false) => Subject::Unnamed,
            (false, _) => Subject::Named(Name::of(&record.name)),
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Named(name) => write!(f, "'{name}'"),
            Subject::Removed(name) => write!(f, "'{name}', which was removed"),
            Subject::Root => f.write_str("'/'"),
            Subject::Unnamed => f.write_str("an unnamed file"),
        }
    }
}

/// Something that only the owner of an inode may do.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OwnerAction {
    SetAcl,
    SetOwner,
    SetMode,
    SetTimes,
    SetUndelete,
    TakeSnapshot,
    ChangeSnapshot,
    AddSchedule,
    ChangeSchedule,
}

impl fmt::Display for OwnerAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            OwnerAction::SetAcl => "change the access control lists of",
            OwnerAction::SetOwner => "change the owner or group of",
            OwnerAction::SetMode => "change the mode of",
            OwnerAction::SetTimes => "set the times of",
            OwnerAction::SetUndelete => "set the undelete policy of",
            OwnerAction::TakeSnapshot => "take snapshots of",
            OwnerAction::ChangeSnapshot => "change snapshots of",
            OwnerAction::AddSchedule => "schedule snapshots of",
            OwnerAction::ChangeSchedule => "change schedules of",
        })
    }
}

/// Why an extent of a commit is invalid.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ExtentFault {
    Empty,
    CrossesWindow,
    InlineLen(usize),
    ReceiptMissing,
    BeyondReceipt(u32),
}

impl fmt::Display for ExtentFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExtentFault::Empty => f.write_str("is empty"),
            ExtentFault::CrossesWindow => {
                f.write_str("crosses a multiple of 64 MiB: split it there")
            }
            ExtentFault::InlineLen(len) => write!(
                f,
                "has {len} bytes of inline data: expected as many as its length, and at most \
                 {INLINE_LEN_MAX}"
            ),
            ExtentFault::ReceiptMissing => f.write_str("refers to a receipt that was not sent"),
            ExtentFault::BeyondReceipt(len) => {
                write!(
                    f,
                    "ends beyond the {len} bytes that its chunk's receipt confirms"
                )
            }
        }
    }
}
