//! Cache coherence between the kernel and the cluster.
//!
//! The kernel answers most system calls from its own caches. This module lets it do so safely: once
//! a change is acknowledged on one machine, other mounts stop returning the old state.
//!
//! docs/internals/metadata/caching.md describes the protocol. A reply gets a long TTL only if it matches the client's
//! metadata cache ([`ttl`], [`name_leases`]), and [`inodes`] records what the kernel was sent. [`invalidator`] applies
//! the leader's invalidations to attributes and [`dentries`], [`pages`] and [`sizes`] to open files, and [`dir_cache`] to
//! listings. With `-o ttl` or `-o strict` there are no invalidations, and entries simply expire.
//!
//! # Races, and how each is closed
//!
//! 1. **An invalidation overtakes a reply.** The mount holds the metadata cache's lock from
//!    choosing the TTL until the reply is written, so a later invalidation reaches the kernel after
//!    the reply. A reply that is already outdated gets a TTL of zero.
//! 2. **The kernel has not processed a reply yet,** so it does not have the inode to invalidate.
//!    The invalidation is retried for up to 500 ms after the reply, and a full invalidation is
//!    repeated after that time.
//! 3. **The kernel accepts some replies despite an invalidation:** those to `setattr`, and those
//!    that create a name for a cached inode. Their attributes get a TTL of zero.
//! 4. **Two mounts change one directory.** Each holds its kernel's directory lock while the leader
//!    waits for the other's invalidation, which needs that lock. So such a directory is not cached, and
//!    [`stale_names`] guards opens if its first two changes cross.
//! 5. **A read is in flight.** Its pages are locked and may receive old data. The other pages are
//!    invalidated at once, and these when the read ends.
//! 6. **A write is in flight.** A reader can refill its pages with old data, after an invalidation
//!    or during a direct write. The written range is invalidated again after the write.
//! 7. **A file grows or shrinks.** A cached last page would show zeros past the end of its data. So
//!    the mount sets the kernel's size itself before the change is acknowledged, in order with the
//!    reads in flight ([`sizes`]).

pub mod dentries;
pub mod dir_cache;
pub mod eviction;
pub mod expiry;
pub mod in_flight;
pub mod inodes;
pub mod invalidator;
pub mod lookup_stats;
pub mod mappings;
pub mod marks;
pub mod name_leases;
pub mod page_invalidator;
pub mod pages;
pub mod resizes;
pub mod search_permission;
pub mod size_probe;
pub mod sizes;
pub mod stale_names;
pub mod ttl;
pub mod zeroing;
