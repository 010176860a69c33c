//! File system rules that clients and metaservers must apply alike.

pub mod acl;
pub mod locks;
pub mod permissions;
pub mod predict;
