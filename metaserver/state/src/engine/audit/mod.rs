//! Describes each change of the namespace as a line of JSON, while it is applied.
//!
//! Operations report to [`Txn::audit`](super::txn::Txn), so a step of a transaction or of a write-back batch is
//! recorded like any other change, and a rollback discards its records. The lines depend only on the state and the
//! entry: every metaserver produces the same ones, and so does a replay after a crash. Nothing here changes the state.

mod journal;
mod json;
mod paths;
#[cfg(test)]
mod tests;

pub(crate) use journal::{Journal, JournalMark};

use crate::format::place::Place;
use crate::format::records::InodeRecord;
use quarry_common::ids::{InodeId, Uid, Version};
use quarry_common::time::Nanos;
use serde::{Deserialize, Serialize};

/// A point in the history of a cluster: the state after the command with this version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Increases when the metadata is restored from an older copy, whose versions may be lower.
    pub incarnation: u16,
    /// The last version that was applied.
    pub version: Version,
}

/// The records of one log entry.
#[derive(Clone, Copy, Debug)]
pub struct Records<'a> {
    /// The state before the entry.
    pub after: Position,
    /// The state after the entry.
    pub through: Position,
    /// Whole lines, one per record.
    pub lines: &'a [u8],
    /// The number of lines.
    pub count: u64,
    /// Further records that were too long to keep.
    pub dropped: u64,
}

/// Receives the records of every entry, in the order of the log. Its methods must not wait for IO.
pub trait Sink: Send + Sync {
    /// The command and step of the last record that it does not need again.
    fn resume_after(&self) -> Option<(Position, u32)>;

    /// Takes the records of an entry, which may have none.
    fn push(&self, records: Records<'_>);
}

/// A refusal or an administrative request, which the leader describes.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub op: String,
    /// The name in the sender's certificate.
    pub user: String,
    pub uid: Option<Uid>,
    pub real_user: Option<Uid>,
    /// The object, by path or by inode. Without either it is recorded as `/`.
    pub path: Option<String>,
    pub inode: Option<InodeId>,
    pub fields: Vec<(String, String)>,
    /// The user's earlier refusals that were not recorded.
    pub suppressed: u64,
}

/// The object of a change.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target<'a> {
    /// A name, and the inode that it refers or referred to.
    Name(Place<'a>, InodeId),
    /// An inode, which is recorded under its primary name.
    Inode(InodeId, &'a InodeRecord),
    /// A directory.
    Directory(InodeId),
}

/// The value of a further field of a record.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Value<'a> {
    /// The field is left out.
    Absent,
    Number(u64),
    /// Permission bits, in octal.
    Mode(u16),
    /// Untrusted bytes.
    Text(&'a [u8]),
    Time(Nanos),
    Inode(InodeId),
    Path(Place<'a>),
}

impl<'a> Value<'a> {
    /// The value of an optional field.
    pub(crate) fn of<T>(value: Option<T>, convert: impl FnOnce(T) -> Value<'a>) -> Value<'a> {
        value.map_or(Value::Absent, convert)
    }
}
