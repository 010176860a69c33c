//! Features in combination.

mod archive;
mod checkpoints;
mod erasure;
mod settings;
mod shards;
