//! The settings of a backup's directories, such as quotas and policies.
//!
//! They are one record among the extended attributes of the root entry, so that earlier releases can still read the
//! backup. Every manifest has its own root entry, so a changed setting needs no new directory blobs.

use super::entry::Entry;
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

/// Returns a root entry that records exactly these settings.
pub(crate) fn with(root: Entry, settings: &Settings) -> Entry {
    let mut root = without(root);
    if !settings.is_empty() {
        let value = codec::encode_record(VERSION, settings);
        root.xattrs.push((NAME.to_vec(), value));
    }
    root
}

/// Returns the settings that a root entry records.
pub(crate) fn of(root: &Entry) -> Result<Settings> {
    match root.xattrs.iter().find(|(name, _)| name == NAME) {
        Some((_, value)) => record::decode(VERSION, value),
        None => Ok(Settings::new()),
    }
}
