//! Positions in the logs of all shards.

use crate::recovery::Header;
use quarry_common::ids::{ClusterId, ShardId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::recovery::Incarnation;
use serde::{Deserialize, Serialize};

/// A checkpoint's header has one setting of this name for each shard, in their order.
const SETTING: &str = "log_position";

/// Identifies the logs between two restores. An incarnation's number would not, because it can change or repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct History {
    pub(super) cluster: ClusterId,
    /// 0 before the first restore.
    pub(super) restored_at: Nanos,
}

impl History {
    pub(crate) fn new(cluster: ClusterId, incarnation: Option<Incarnation>) -> History {
        History {
            cluster,
            restored_at: incarnation.map_or(Nanos(0), |one| one.restored_at),
        }
    }
}

/// For each shard, the index of the next log entry. A shard that is added later is at 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position(pub(crate) Vec<u64>);

impl Position {
    pub(crate) fn get(&self, shard: ShardId) -> u64 {
        self.0.get(shard.0 as usize).copied().unwrap_or(0)
    }

    pub(crate) fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.0.len() as u32).map(ShardId)
    }

    /// Moves one shard to `next`, unless it is already further.
    pub(super) fn advance(&mut self, shard: ShardId, next: u64) {
        let at = shard.0 as usize;
        self.0.resize(self.0.len().max(at + 1), 0);
        self.0[at] = self.0[at].max(next);
    }

    /// Whether no shard is behind `other`.
    pub(super) fn reaches(&self, other: &Position) -> bool {
        other
            .shards()
            .all(|shard| self.get(shard) >= other.get(shard))
    }

    /// The number of entries before this position.
    pub(super) fn total(&self) -> u64 {
        self.0.iter().copied().fold(0, u64::saturating_add)
    }

    /// Records this as the position of a checkpoint.
    pub(crate) fn store(&self, header: &mut Header) {
        let settings = self.0.iter().map(|next| (SETTING.to_owned(), *next));
        header.settings.extend(settings);
    }
}

/// A position at which all shards could have crashed together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cut {
    /// No change in the cut is later than this.
    pub(crate) time: Nanos,
    pub(crate) position: Position,
    /// The version of each shard's last command, which a replay must reproduce.
    pub(crate) versions: Vec<Version>,
}

/// Where a checkpoint lies in the logs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Anchor {
    pub(super) history: History,
    pub(super) position: Position,
}

impl Anchor {
    /// `None` for a checkpoint from before feature level 3.
    pub(crate) fn of(header: &Header) -> Option<Anchor> {
        let stored = header.settings.iter().filter(|(key, _)| key == SETTING);
        let position = Position(stored.map(|(_, next)| *next).collect());
        (position.0.len() == header.shards as usize).then_some(Anchor {
            history: History::new(header.cluster, header.incarnation),
            position,
        })
    }
}

impl Header {
    /// The settings that come from the metaserver's configuration.
    #[doc(hidden)]
    pub fn configuration(&self) -> impl Iterator<Item = &(String, u64)> {
        self.settings.iter().filter(|(key, _)| key != SETTING)
    }
}
