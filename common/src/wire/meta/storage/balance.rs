//! Admin requests about the balancer, which spreads placement groups over the disks by their capacity.

use crate::ids::{DiskId, PoolId};
use crate::map::DiskState;
use serde::{Deserialize, Serialize};

/// A request about the balancer. Each is answered with a [`BalanceStatus`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BalanceOp {
    /// Reports how even the disks are, and the moves in progress. Open to all users.
    Status,
    /// Cancels the moves that have not started, and stops splitting. Rebuilds and drains continue.
    Pause,
    /// Ends a pause.
    Resume,
    /// Sets the pace of all moves, including those of drains.
    SetPace(MovePace),
}

/// The percentage of the time in which a disk moves data under heavy client load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub struct MovePace(u8);

impl Default for MovePace {
    /// Low, because a write needs three servers, and each of them is both a destination and a source of moves.
    fn default() -> MovePace {
        MovePace(5)
    }
}

impl TryFrom<u8> for MovePace {
    type Error = &'static str;

    fn try_from(percent: u8) -> Result<MovePace, Self::Error> {
        match percent {
            1..=100 => Ok(MovePace(percent)),
            _ => Err("the pace must be a whole percentage from 1 to 100"),
        }
    }
}

impl From<MovePace> for u8 {
    fn from(pace: MovePace) -> u8 {
        pace.0
    }
}

/// The state of the balancer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BalanceStatus {
    /// Whether it runs.
    pub mode: BalanceMode,
    /// The pace of moves.
    pub pace: MovePace,
    /// The disks have changed, and the figures do not include the balancer's response yet.
    pub planning: bool,
    /// Why waiting moves do not start, if their pace is not the reason.
    pub delay: Option<Delay>,
    /// All pools.
    pub pools: Vec<PoolBalance>,
}

/// Whether the balancer runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BalanceMode {
    /// The balancer runs.
    On,
    /// An admin has paused it.
    Paused,
    /// The cluster is at feature level 1.
    NeedsUpgrade,
    /// The metadata was restored, and an admin has not confirmed that yet.
    Held,
}

/// Why moves do not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Delay {
    /// Lost replicas are being rebuilt.
    Rebuild,
    /// This disk is not up.
    DiskDown(DiskId),
    /// This disk has no space for another group.
    DiskFull(DiskId),
}

/// The distribution of one pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolBalance {
    /// The pool.
    pub pool: PoolId,
    /// The pool's name.
    pub name: String,
    /// The number of the pool's placement groups.
    pub pg_count: u32,
    /// Groups with a target disk that is backfilling.
    pub moving: u32,
    /// Other groups whose members are not their target yet.
    pub waiting: u32,
    /// Why the fullest disk will stay more than a tenth above the mean, or why the pool is not balanced at all.
    pub limit: Option<BalanceLimit>,
    /// The disks that are not out.
    pub disks: Vec<DiskBalance>,
}

/// The reason why a pool cannot become even.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BalanceLimit {
    /// This host has more capacity than the host rule lets the pool use.
    Host(String),
    /// This rack has more capacity than the rack rule lets the pool use.
    Rack(String),
    /// This disk should take more groups, but is nearly full.
    DiskFull(DiskId),
    /// The groups are too few to divide among the disks, and cannot split further.
    TooFewGroups,
    /// The cluster map cannot hold a target for each group, so hashing alone places them.
    TooManyGroups,
}

/// One disk's part of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskBalance {
    /// The disk.
    pub disk: DiskId,
    /// The disk's host.
    pub host: String,
    /// Whether it is in or draining.
    pub state: DiskState,
    /// The disk's capacity in MiB.
    pub weight: u32,
    /// The groups whose data it stores.
    pub groups: u32,
    /// The groups that it will store when all moves have finished.
    pub target: u32,
    /// The disk's groups per capacity, in thousandths of the mean.
    pub fill: u32,
    /// The disk's `fill` when all moves have finished.
    pub target_fill: u32,
}

impl BalanceStatus {
    /// Whether nothing is moving or about to move.
    pub fn is_settled(&self) -> bool {
        let idle = |pool: &PoolBalance| pool.moving == 0 && pool.waiting == 0;
        !self.planning && self.pools.iter().all(idle)
    }
}

impl PoolBalance {
    /// The highest [`DiskBalance::fill`] of a balanced pool.
    pub const FILL_MAX: u32 = 1_100;

    /// The disk that stores the most for its capacity, among those that are in.
    pub fn fullest(&self) -> Option<&DiskBalance> {
        let disks = self.disks.iter().filter(|disk| disk.state == DiskState::In);
        disks.max_by_key(|disk| disk.fill)
    }
}
