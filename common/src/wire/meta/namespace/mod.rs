//! Messages about files and directories.

#[doc(hidden)]
pub mod attachments;
pub mod attr;
#[doc(hidden)]
pub mod direct;
pub mod files;
pub mod key_listing;
pub mod object;
#[doc(hidden)]
pub mod owners;
pub mod quota;
#[doc(hidden)]
pub mod settings;
pub mod transaction;
