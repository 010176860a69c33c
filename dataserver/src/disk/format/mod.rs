//! The bytes and names of what a disk stores.

pub(super) mod chunk_format;
pub(super) mod entry;
pub(super) mod frame;
pub(super) mod layout;
pub(super) mod name;
pub(super) mod segment_format;
