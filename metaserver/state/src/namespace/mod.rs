//! The rules of the directory tree that operations share: names, permissions, limits and deleted entries.

pub mod access;
pub mod acls;
pub mod atimes;
pub(crate) mod confinement;
#[doc(hidden)]
pub mod cursors;
pub(crate) mod depth;
#[doc(hidden)]
pub mod fences;
pub mod hidden_directories;
pub mod names;
pub mod placement;
pub(crate) mod quota;
pub mod retired_directories;
pub(crate) mod shadows;
#[doc(hidden)]
pub mod spanning_trees;
pub(crate) mod subtrees;
pub mod undelete;
pub mod xattr_store;
