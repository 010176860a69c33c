//! Paths and names of earlier releases, kept so that code written against them still compiles.

#![allow(deprecated, missing_docs)]

use crate::disk::{ChunkData, Disk};
use quarry_common::error::Result;
use quarry_common::ids::{ChunkId, PoolId};

#[deprecated(note = "use `quarry_common::net::Dial`")]
pub mod dial {
    pub use quarry_common::net::Dial;
}

#[deprecated(note = "moved to `node::caller`")]
pub mod caller {
    pub use crate::node::caller::*;
}

#[deprecated(note = "moved to `node::disks`")]
pub mod disks {
    pub use crate::node::disks::*;

    #[deprecated(note = "renamed to `DiskProbe`")]
    pub type Looked = DiskProbe;

    #[deprecated(note = "renamed to `probe_disk`")]
    pub fn look_at(disk: &super::Disk) -> DiskProbe {
        probe_disk(disk)
    }
}

#[deprecated(note = "moved to `server::heartbeat`")]
pub mod heartbeat {
    pub use crate::server::heartbeat::*;
}

#[deprecated(note = "moved to `node::membership`")]
pub mod membership {
    pub use crate::node::membership::*;
}

#[deprecated(note = "moved to `server::startup`")]
pub mod opening {
    pub use crate::server::startup::*;
}

#[deprecated(note = "moved to `server::dispatch`")]
pub mod serve {
    pub use crate::server::dispatch::*;
}

#[deprecated(note = "moved to `node::io_limiter`")]
pub mod turns {
    pub use crate::node::io_limiter::*;

    #[deprecated(note = "renamed to `DiskIoLimiter`")]
    pub type Turns = DiskIoLimiter;
}

#[deprecated(note = "moved to `repair::cleanup`")]
pub mod leave {
    pub use crate::repair::cleanup::*;
}

#[deprecated(note = "moved to `repair::bad_copies`")]
pub mod mend {
    pub use crate::repair::bad_copies::*;
}

#[deprecated(note = "moved to `repair::throttle`")]
pub mod pace {
    pub use crate::repair::throttle::*;

    #[deprecated(note = "renamed to `RepairThrottle`")]
    pub type Pace = RepairThrottle;
}

#[deprecated(note = "moved to `repair::verify_queue`")]
pub mod suspects {
    pub use crate::repair::verify_queue::*;

    #[deprecated(note = "renamed to `VerifyQueue`")]
    pub type Suspects = VerifyQueue;
}

#[deprecated(note = "moved to `repair::stats`")]
pub mod tally {
    pub use crate::repair::stats::*;

    #[deprecated(note = "renamed to `RepairStats`")]
    pub type Tally = RepairStats;
}

#[deprecated(note = "renamed to `HopPosition`")]
pub type Place = crate::pipeline::core::HopPosition;

#[deprecated(note = "renamed to `SyncPoint`")]
pub type Point = crate::pipeline::core::SyncPoint;

#[deprecated(note = "renamed to `AckPermit`")]
pub type Standing = crate::pipeline::core::AckPermit;

/// Deprecated name of `Priority`. Variants cannot be imported through a type alias.
pub use crate::repair::fetch::Priority as Haste;

#[deprecated(note = "renamed to `ExpectedChunk`")]
pub type Wanted = crate::repair::fetch::ExpectedChunk;

impl Disk {
    #[deprecated(note = "renamed to `quarantine`")]
    pub fn set_aside(&self, pool: PoolId, chunk: ChunkId, reason: &str) -> Result<()> {
        self.quarantine(pool, chunk, reason)
    }

    #[deprecated(note = "renamed to `read_quarantined`")]
    pub fn read_aside(
        &self,
        pool: PoolId,
        chunk: ChunkId,
        offset: u32,
        len: u32,
    ) -> Result<ChunkData> {
        self.read_quarantined(pool, chunk, offset, len)
    }
}

impl crate::repair::core::Core {
    #[deprecated(note = "renamed to `backfilling`")]
    pub fn filling(&self) -> usize {
        self.backfilling()
    }
}
