//! The commands of the Raft log, and the machine that applies them.

pub mod apply;
pub mod command;
pub(crate) mod light;
