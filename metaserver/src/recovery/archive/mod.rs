//! The metadata archive: the logs of all shards, in files next to the checkpoints.
//!
//! `position` locates cuts and checkpoints in the logs, and `segment` defines the files. `writer` appends to them, `prune`
//! finds the expired ones, and `replay` applies them to a checkpoint. See `docs/internals/metadata/archive.md`.

mod position;
mod prune;
mod replay;
mod segment;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use position::{Anchor, Cut, History, Position};
pub(super) use replay::Replay;
pub use replay::{ArchiveReport, checkpoint_before};
pub(crate) use writer::{Destination, Logs, Writer};
