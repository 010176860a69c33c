//! The operations that create, move and remove directory entries.

pub mod create;
pub mod link;
pub mod make;
pub mod make_node;
pub mod mkdir;
pub mod remove_tree;
pub mod rename;
pub mod rmdir;
pub mod symlink;
pub mod unlink;
