//! The interface that Raft requires of the state machine.

use crate::{Batch, KvRead};
use bytes::Bytes;
use quarry_common::Result;
use quarry_common::version::FeatureLevel;

/// The state machine. It is deterministic: the same state and entry give the same batch and replies on every
/// metaserver, so it uses no clock and no randomness.
pub trait Apply: Send + Sync + 'static {
    /// Computes the changes that `entry` (an encoded [`crate::entry::Entry`]) makes to `base`, the state after all
    /// earlier entries, and its replies ([`crate::entry::encode_answers`], one per command). The caller writes the batch
    /// together with the applied index. It may merge the batches of several entries, and then passes a `base` that
    /// includes the earlier ones.
    ///
    /// A refusal is a reply. An error means that the state cannot be read or the entry cannot be decoded. It stops the
    /// metaserver, whose state would otherwise diverge from the others.
    fn apply(&self, base: &dyn KvRead, entry: &[u8]) -> Result<(Batch, Bytes)>;

    /// Whether `entry` is quick enough to be applied on a thread of the async runtime.
    fn is_light(&self, _entry: &[u8]) -> bool {
        false
    }

    /// Called when the changes of all entries since the previous call are visible to readers.
    fn written(&self) {}

    /// Called when a snapshot has replaced the state, which invalidates anything cached of it.
    fn reset(&self);

    /// How many commands were rejected on the way to `state`, because they broke an invariant. Members that have applied
    /// the same entries agree on it, unless their states have diverged.
    fn rejected_commands(&self, _state: &dyn KvRead) -> Result<u64> {
        Ok(0)
    }

    /// The feature level of the state once `batch` is written to `base`.
    fn level(&self, _base: &dyn KvRead, _batch: &Batch) -> Result<FeatureLevel> {
        Ok(FeatureLevel::V1)
    }
}
