//! The borders between shards in the namespace: remote entries, shadows, and the steps of transactions that cross them.
//!
//! An inode stays in the shard that created it, so an entry may refer to an inode in another shard. Every shard keeps a
//! *shadow* of each foreign directory above its inodes, which keeps walks to the root local. The owner of a directory
//! records which shards shadow it.
//!
//! A command that would follow a remote entry or change what a shadow copies is [stopped](check_local). The leader then
//! tries it on the records of all shards, [`lower`] translates it into [steps](Step), and each participant of the
//! transaction [runs](run) its halves of them.

mod detect;
mod directory;
mod halves;
mod hidden;
mod lowering;
pub mod placement;
mod retirement;
mod shadows;
mod shard_set;
mod step;
#[cfg(test)]
mod tests;

pub use detect::{
    check_directory_unshadowed, check_local, check_may_share, check_unshadowed, cross,
};
pub use halves::run;
pub use hidden::{
    begin_shard, hidden_directory, is_hidden, is_kept, kept_directory, make_hidden_directories,
};
pub use lowering::{lower, lower_schedule};
pub use placement::keep_local;
pub use retirement::{is_retired, retire, retired};
pub use shadows::{removed_from, shadowing_shards};
pub use shard_set::ShardSet;
pub use step::{Ancestor, Attributes, DirectoryChange, Entry, Step, Target};

use super::op_error::OpError;
use quarry_common::{Code, Error};

/// The refusal of a step whose plan no longer fits the state. The coordinator then plans again.
fn outdated() -> OpError {
    let text = "the namespace changed while the transaction across shards was being planned";
    Error::new(Code::Changed, text).into()
}

fn require(still_holds: bool) -> Result<(), OpError> {
    still_holds.then_some(()).ok_or_else(outdated)
}
