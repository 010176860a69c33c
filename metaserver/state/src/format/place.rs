//! The place of an entry in the namespace.

use quarry_common::ids::InodeId;

/// The location of an existing or new directory entry.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    /// The directory.
    pub parent: InodeId,
    /// The name in it.
    pub name: &'a [u8],
}
