//! Commands that list and read files.

pub mod cat;
pub mod checksum;
pub mod df;
pub mod du;
pub mod find;
pub mod head;
pub mod locate;
pub mod ls;
pub mod readlink;
pub mod stat;
pub mod tail;
pub mod tree;
pub mod watch;
