//! File system rules that clients and metaservers must apply alike.

pub mod acl;
#[doc(hidden)]
pub mod byte_path;
pub mod locks;
pub mod permissions;
pub mod predict;
