//! The settings of a backup's directories, such as quotas and policies.
//!
//! They are one record among the extended attributes of the root entry, so that earlier releases can still read the
//! backup. Every manifest has its own root entry, so a changed setting needs no new directory blobs.
//!
//! A second attribute of the same name has the backup's [`Notes`]. Releases 0.3.0 and 0.4.0 read only the first, and
//! neither restore the second nor copy it into their own backups.

use super::entry::Entry;
use super::manifest::Notes;
use super::record;
use quarry_common::codec;
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::settings::DirectorySettings;
use std::collections::BTreeMap;

const NAME: &[u8] = b"trusted.quarry.settings";
const VERSION: u8 = 1;

/// Settings by [`Entry::inode`].
pub(crate) type Settings = BTreeMap<InodeId, DirectorySettings>;

/// Returns a root entry with only its real extended attributes.
pub(crate) fn without(mut root: Entry) -> Entry {
    root.xattrs.retain(|(name, _)| name != NAME);
    root
}

/// Returns a root entry that records exactly these settings and notes.
pub(crate) fn with(root: Entry, settings: &Settings, notes: &Notes) -> Entry {
    let mut root = without(root);
    let values = [
        codec::encode_record(VERSION, settings),
        codec::encode_record(VERSION, notes),
    ];
    root.xattrs
        .extend(values.map(|value| (NAME.to_vec(), value)));
    root
}

/// Returns the notes that a root entry records. Later releases may append fields.
pub(crate) fn notes(root: &Entry) -> Option<Notes> {
    let (_, value) = root.xattrs.iter().filter(|(name, _)| name == NAME).nth(1)?;
    Some(codec::decode_record("the notes", VERSION, value).ok()?.0)
}

/// Returns the settings that a root entry records.
pub(crate) fn of(root: &Entry) -> Result<Settings> {
    match root.xattrs.iter().find(|(name, _)| name == NAME) {
        Some((_, value)) => record::decode(VERSION, value),
        None => Ok(Settings::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::entry::Node;
    use quarry_common::ids::Version;
    use quarry_common::wire::meta::backups::Origin;

    #[test]
    fn the_stored_form_of_notes_never_changes() {
        let origin = Origin {
            number: Version(7),
            keep: Some("1d".into()),
            is_extra: true,
        };
        let written = Notes {
            origin: Some(origin),
            excludes_all: false,
            warnings: vec!["w".into()],
        };
        let root = with(
            Entry::plain("", Version(0), Node::Fifo),
            &Settings::new(),
            &written,
        );
        assert_eq!(root.xattrs[1].1, b"\x01\x01\x07\x01\x021d\x01\x00\x01\x01w");
        assert_eq!(
            (of(&root), notes(&root)),
            (Ok(Settings::new()), Some(written))
        );
    }
}
