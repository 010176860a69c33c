//! Messages about disks, pools and the integrity of chunks.

pub mod balance;
pub(super) mod coded;
pub mod convert;
pub mod fsck;
#[doc(hidden)]
pub mod notices;
pub mod pools;
pub mod retirement;
pub mod scrub;
#[doc(hidden)]
pub mod usage;
