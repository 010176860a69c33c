//! User transactions: changes to paths that are applied together if their preconditions hold.
//!
//! Unlike an [atomic list](crate::wire::meta::Op::List), which names inodes, a transaction is resolved when it is applied. Its steps
//! can therefore refer to the results of earlier ones, and a concurrent rename cannot redirect it. It carries no
//! receipts: file data is committed to unnamed inodes first.
#![expect(
    missing_docs,
    reason = "the doc of a variant or type explains its fields"
)]

use super::attr::{Attr, NewMode};
use crate::error::{Code, Error};
use crate::ids::{InodeId, Version};
use crate::limits::TRANSACTION_STEPS_MAX;
use crate::time::Nanos;
use crate::wire::bounds;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// Preconditions and changes. All paths are absolute.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Transaction {
    /// Checked against the state before the first step.
    #[serde(deserialize_with = "bounds::at_most::<_, _, TRANSACTION_STEPS_MAX>")]
    pub conditions: Vec<Condition>,
    /// Applied in order. Each sees the results of the earlier ones.
    #[serde(deserialize_with = "bounds::at_most::<_, _, TRANSACTION_STEPS_MAX>")]
    pub steps: Vec<Step>,
    /// Runs all checks and then undoes the changes.
    pub dry_run: bool,
}

/// A precondition of a transaction.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Condition {
    pub path: Vec<u8>,
    pub expected: Expected,
}

/// The state that a precondition expects at its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expected {
    /// Nothing, not even a dangling symbolic link.
    Absent,
    /// Anything, also a dangling symbolic link.
    Exists,
    /// The entry has this version or, if it is a symbolic link, its target has.
    Unchanged(FileVersion),
    /// The path leads to this inode, after following symbolic links.
    Inode(InodeId),
}

/// One change of a transaction.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Step {
    /// Creates or replaces a file. A symbolic link at the destination is followed.
    Put {
        to: Destination,
        contents: Staged,
        mode: NewMode,
        mtime: Option<Nanos>,
    },
    /// Creates a directory. With `parents`, also missing parents, and an existing directory is accepted.
    Mkdir {
        path: Vec<u8>,
        mode: NewMode,
        parents: bool,
    },
    /// Moves an entry, replacing the destination as rename(2) does.
    Rename { from: Vec<u8>, to: Destination },
    /// Removes an entry. With `force`, a missing entry is accepted.
    Remove {
        path: Vec<u8>,
        what: Removal,
        force: bool,
    },
    /// Creates a hard link. With `force`, it replaces an entry that is not a directory.
    Link {
        existing: Vec<u8>,
        to: Destination,
        force: bool,
    },
    /// Creates a symbolic link. With `force`, it replaces an entry that is not a directory.
    Symlink {
        target: Vec<u8>,
        to: Destination,
        force: bool,
    },
    /// Adds to a [counter](crate::counter), which is created with `mode` if it is missing. Fails with `NotSupported` if
    /// the counter's bytes are stored in a chunk: the client then writes them inline and tries again.
    Add {
        path: Vec<u8>,
        amount: i64,
        mode: NewMode,
    },
}

/// Where a step puts an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    pub path: Vec<u8>,
    /// If this is set and `path` leads to a directory, the entry gets this name in that directory, as with mv(1).
    pub name_in_directory: Option<Vec<u8>>,
}

/// The contents of a file that a transaction creates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Staged {
    /// At most 256 bytes.
    Inline(Vec<u8>),
    /// An unnamed inode of the session.
    Unnamed(InodeId),
}

/// The kinds of entries that a step may remove.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Removal {
    /// Anything but a directory, like `rm`.
    #[default]
    File,
    /// An empty directory, like `rmdir`.
    EmptyDirectory,
    /// Either of them, like `rm -d`.
    FileOrEmptyDirectory,
    /// Anything, with all entries below it, like `rm -r`.
    Tree,
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    /// Nothing was changed. This variant stays first: the reply cache recognizes it by its tag.
    Aborted { at: Position, error: Error },
    /// All steps were applied, or would have been in a dry run.
    Committed {
        /// Greater than the version of every earlier command.
        version: Version,
        /// The new values of the counters, in the order of the `Add` steps.
        #[serde(deserialize_with = "bounds::at_most::<_, _, TRANSACTION_STEPS_MAX>")]
        counters: Vec<i64>,
    },
}

/// The part of a transaction that failed, counted from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Position {
    /// The error is `Changed` if the condition is false, and another one if it could not be checked.
    Condition(u32),
    Step(u32),
}

/// Identifies one state of the contents of one file, or of the entries of one directory. It never recurs.
///
/// Its text form, such as `i2a.1798278637123456`, is what `quarry stat` prints. A bare
/// [`data_version`](Attr::data_version) is also accepted. That is weaker, because files that were created in one atomic
/// step share it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileVersion {
    inode: Option<InodeId>,
    data: Version,
}

impl FileVersion {
    /// The version of the file with these attributes.
    pub fn of(attr: &Attr) -> FileVersion {
        FileVersion {
            inode: Some(attr.inode),
            data: attr.data_version,
        }
    }

    /// Whether the file with these attributes is at this version.
    pub fn matches(self, attr: &Attr) -> bool {
        self.data == attr.data_version && self.inode.is_none_or(|inode| inode == attr.inode)
    }
}

impl fmt::Display for FileVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.inode {
            Some(inode) => write!(f, "{inode}.{}", self.data.0),
            None => write!(f, "{}", self.data.0),
        }
    }
}

impl FromStr for FileVersion {
    type Err = Error;

    fn from_str(text: &str) -> Result<FileVersion, Error> {
        let parse = |text: &str| {
            let (inode, data) = match text.split_once('.') {
                Some((inode, data)) => {
                    let inode = u64::from_str_radix(inode.strip_prefix('i')?, 16).ok()?;
                    (Some(InodeId(inode)), data)
                }
                None => (None, text),
            };
            let data = Version(data.parse().ok()?);
            Some(FileVersion { inode, data })
        };
        parse(text.trim()).ok_or_else(|| {
            let text = format!(
                "invalid version '{}': expected the version that 'quarry stat' prints, such as \
                 i2a.1798278637123456",
                text.escape_debug()
            );
            Error::new(Code::Invalid, text)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_version_can_be_typed_back_and_tells_files_apart() {
        let attr = |inode, data| Attr {
            inode: InodeId(inode),
            data_version: Version(data),
            ..Attr::default()
        };
        let version = FileVersion::of(&attr(0x2a, 17));
        assert_eq!(version.to_string(), "i2a.17");
        assert_eq!(" i2a.17\r\n".parse(), Ok(version));
        assert!(version.matches(&attr(0x2a, 17)));
        assert!(!version.matches(&attr(0x2a, 18)) && !version.matches(&attr(0x2b, 17)));
        let bare: FileVersion = "17".parse().unwrap();
        assert!(bare.matches(&attr(0x2a, 17)) && !bare.matches(&attr(0x2a, 18)));
        for text in ["", "i2a", "i2a.", "2a.17", "i2a.17.1", "null", "-1"] {
            assert!(text.parse::<FileVersion>().is_err(), "{text}");
        }
    }
}
