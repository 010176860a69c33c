//! The commands of the Raft log, and the state machine that applies them.

pub mod apply;
pub mod command;
pub(crate) mod light;
