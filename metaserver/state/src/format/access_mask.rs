//! The permissions that a check asks for, and that a refusal names.

/// The requested access, as the `rwx` bits of a mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccessMask(pub u16);

impl AccessMask {
    /// Read a file, list a directory.
    pub const READ: AccessMask = AccessMask(4);
    /// Write a file.
    pub const WRITE: AccessMask = AccessMask(2);
    /// Walk through a directory.
    pub const SEARCH: AccessMask = AccessMask(1);
    /// List a directory, and reach its entries.
    pub(crate) const LIST: AccessMask = AccessMask(5);
    /// Make or remove a name in a directory.
    pub const CHANGE_NAMES: AccessMask = AccessMask(3);
}
