//! Tests of a real metaserver with fake dataservers. They share one binary, so that RocksDB is linked once.

mod delegations;
mod fake;
mod first_release;
mod full_disks;
mod placement;
mod schedules;
mod sessions;
