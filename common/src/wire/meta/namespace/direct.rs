//! Changes at a direct path: an absolute path without symbolic links that stays in the first shard.
//!
//! The state machine resolves the path, so a call of an HDFS client takes one request. For any other path the change
//! fails with `TooManySymlinks` or `CrossDevice`, and the gateway resolves the path itself.

use super::attr::{Attr, FileKind, NewMode, SetAttr};
use super::transaction::Removal;
use crate::wire::meta::{CallKey, Layout};
use serde::{Deserialize, Serialize};

/// A change at a direct path.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DirectOp {
    pub path: Vec<u8>,
    pub change: Change,
}

/// The kinds of [`DirectOp`]. Only `Rename` and `Remove` accept a symbolic link as the last name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Like `LeaseOp::Create`. With `parents`, missing directories get the mode of the nearest existing one. → `Leased`
    Create {
        mode: NewMode,
        parents: bool,
        replace: bool,
        layout: Layout,
        holder: String,
        call: CallKey,
    },
    /// Fails with `Exists` if the entry is not a directory. → `Nothing`, or `Attr` for a directory that exists
    Mkdir { mode: NewMode, parents: bool },
    /// Without `replace`, fails with `Changed` if the destination exists. → `Nothing`
    Rename { to: Vec<u8>, replace: bool },
    /// → `Nothing`
    Remove(Removal),
    /// Changes a regular file or a directory, which keeps its set-group-id bit. → `Nothing`
    SetAttr(SetAttr),
}

/// The mode of a directory that is created on the way, whose owner must be able to create the next entry.
pub fn parent_mode(mode: NewMode) -> NewMode {
    const OWNER_WRITE_SEARCH: u16 = 0o300;
    NewMode {
        bits: mode.bits | OWNER_WRITE_SEARCH,
        umask: mode.umask & !OWNER_WRITE_SEARCH,
    }
}

/// Keeps the bit that makes a directory pass on its group. Hadoop can neither see nor set it.
pub fn keeping_set_group_id(set: &SetAttr, old: &Attr) -> SetAttr {
    const SET_GROUP_ID: u16 = 0o2000;
    let kept = match old.kind {
        FileKind::Directory => old.mode & SET_GROUP_ID,
        _ => 0,
    };
    SetAttr {
        mode: set.mode.map(|mode| mode | kept),
        ..*set
    }
}
