//! Transactions, counters and locks: as commands, in the library, and under faults.

mod cluster;
mod commands;
mod failovers;
mod library;
mod sessions;
