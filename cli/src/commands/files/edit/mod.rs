//! Commands that create, rename, resize and remove files.

pub mod ln;
pub mod mkdir;
pub mod mv;
pub mod rm;
pub mod rmdir;
pub mod touch;
pub mod truncate;
