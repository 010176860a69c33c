//! The command line: its commands, its input, and its agreement with the Unix tools.

pub(super) mod bad_input;
pub(super) mod commands;
pub(super) mod dev_processes;
pub(super) mod resume;
pub(super) mod targets;
pub(super) mod trees;
pub(super) mod unix_tools;
pub(super) mod values;
