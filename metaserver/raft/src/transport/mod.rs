//! The messages between the members of a group, and the code that sends them.

pub(crate) mod appender;
pub(crate) mod commit_pacer;
pub(crate) mod network;
pub(crate) mod transfer;
pub(crate) mod wire;
