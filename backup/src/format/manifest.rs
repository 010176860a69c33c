//! The manifest of a backup. It is written last, and writing it commits the backup.

use super::entry::{Below, Entry, Node};
use super::keys::Keys;
use super::{record, settings};
use quarry_common::error::Result;
use quarry_common::filter::Filter;
use quarry_common::ids::{ClusterId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::backups::Origin;
use serde::{Deserialize, Serialize};

/// The version of a manifest.
pub const MANIFEST_VERSION: u8 = 2;

/// The [`Unread::why`] of an item that holds a rule in place of a path.
///
/// Releases before 0.4.0 know no rules. Stored like this, they see an incomplete backup: they can restore it, but do not
/// reuse its directories in a backup that should have everything.
const RULE: &str = "filter rule";

/// A backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The source cluster.
    pub cluster: ClusterId,
    /// The path of the directory in that cluster.
    pub path: Vec<u8>,
    /// The snapshot of it that was read.
    pub snapshot: Snapshot,
    /// When the backup started.
    pub begun: Nanos,
    /// When it ended.
    pub ended: Nanos,
    /// The directory, without a name.
    pub root: Entry,
    /// Bytes that it added to the repository.
    pub added: u64,
    /// The backup's omissions: the [unreadable entries](Manifest::unreadable) and the [patterns](Manifest::patterns).
    pub unread: Vec<Unread>,
    /// Whether an admin made the backup. Other users cannot see `trusted.` extended attributes.
    pub has_all_xattrs: bool,
}

/// A snapshot of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The snapshot's version, unique among the directory's snapshots.
    pub at: Version,
    /// The snapshot's name.
    pub name: Vec<u8>,
}

/// An entry that could not be read. The backup has its version from the previous backup, if any.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unread {
    /// The entry's path in the cluster.
    pub path: Vec<u8>,
    /// Why it could not be read.
    pub why: String,
}

/// The origin and the warnings of a backup.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notes {
    /// The schedule that made it, if any.
    pub origin: Option<Origin>,
    /// Whether the directory had files, and the patterns excluded all of them.
    pub excludes_all: bool,
    /// The run's warnings about the contents, apart from the unreadable entries.
    pub warnings: Vec<String>,
}

impl Unread {
    /// The stored form of a filter.
    pub(crate) fn rules(filter: &Filter) -> impl Iterator<Item = Unread> {
        filter.rules().map(|rule| Unread {
            path: rule.to_vec(),
            why: RULE.to_owned(),
        })
    }
}

impl Manifest {
    /// The backup's notes. Releases before 0.5.0 wrote none.
    #[doc(hidden)]
    pub fn notes(&self) -> Option<Notes> {
        settings::notes(&self.root)
    }

    /// The warnings of the run that made the backup, apart from the [unreadable entries](Manifest::unreadable).
    pub fn warnings(&self) -> Vec<String> {
        self.notes().unwrap_or_default().warnings
    }

    /// Whether every entry could be read, and the patterns did not exclude all files.
    pub fn is_whole(&self) -> bool {
        self.unreadable().next().is_none() && !self.notes().unwrap_or_default().excludes_all
    }

    /// The unreadable entries at, below or above `path`, where `/` is the directory that was backed up.
    pub fn unreadable_at<'a>(&'a self, path: &'a [u8]) -> impl Iterator<Item = &'a Unread> {
        let names = |path: &'a [u8]| {
            path.split(|byte| *byte == b'/')
                .filter(|name| !name.is_empty())
        };
        self.unreadable().filter(move |unread| {
            let wanted = names(&self.path).chain(names(path));
            names(&unread.path)
                .zip(wanted)
                .all(|(one, other)| one == other)
        })
    }

    /// The entries that could not be read.
    pub fn unreadable(&self) -> impl Iterator<Item = &Unread> {
        self.unread.iter().filter(|item| item.why != RULE)
    }

    /// The rules that left entries out, each `+ PATTERN` or `- PATTERN`.
    pub fn patterns(&self) -> impl Iterator<Item = &[u8]> {
        let rules = self.unread.iter().filter(|item| item.why == RULE);
        rules.map(|item| &item.path[..])
    }

    /// Decodes a manifest. Version 1 lacks the last field.
    ///
    /// # Errors
    /// `ChecksumMismatch` if it is damaged, `TooNew` if a newer program wrote it.
    pub fn read(keys: &Keys, name: &str, bytes: &[u8]) -> Result<Manifest> {
        let mut encoded = record::unpack(keys, name, bytes)?;
        if encoded.first() == Some(&1) {
            encoded[0] = MANIFEST_VERSION;
            encoded.push(u8::from(false));
        }
        record::decode(MANIFEST_VERSION, &encoded)
    }

    /// The totals of the backup.
    pub fn below(&self) -> Below {
        match &self.root.node {
            Node::Directory { below, .. } => *below,
            _ => Below::default(),
        }
    }
}
