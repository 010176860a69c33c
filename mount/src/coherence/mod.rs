//! Cache coherence between the kernel and the cluster.
//!
//! The kernel answers most system calls from its own caches. This module lets it do so safely: once
//! a change is acknowledged on one machine, other mounts stop returning the old state.
//!
//! # The protocol
//!
//! 1. The client keeps an invalidation stream open to the leader. The leader records which inodes
//!    and names it has returned to that client, and the client keeps them in its metadata cache.
//! 2. The mount gives a reply a long TTL only if it matches that cache ([`ttl`]).
//! 3. When another client changes one of those entries, the leader sends an invalidation and delays
//!    its reply to the change.
//! 4. The mount invalidates the kernel's copy ([`invalidator`]), and the client acknowledges. The
//!    leader then replies to the change.
//! 5. If the stream's lease expires, the mount invalidates all dentries and attributes and falls
//!    back to short TTLs. It polls open files until a new stream starts ([`pages`]).
//! 6. An idle mount empties these caches and closes its stream ([`crate::idle`]).
//!
//! With `-o ttl` or `-o strict` there is no stream, and entries simply expire.
//!
//! # What the kernel caches, and for how long
//!
//! | Cache | With the stream | Without it (default TTLs) | In a snapshot |
//! | --- | --- | --- | --- |
//! | dentries | 1 hour | not cached | 5 s |
//! | negative dentries | 1 hour | not cached | not cached |
//! | attributes | 1 hour; 0.9 s with uncommitted writes | 0.9 s | 5 s |
//! | file pages | until the contents change | until a poll or an open shows a change | until evicted |
//! | listings of up to 2,048 entries | until the directory changes | not cached | not cached |
//!
//! [`inodes`] records what the kernel was sent about each inode, and [`eviction`] bounds the number
//! of inodes. [`lookup_stats`] decides when one listing can replace many lookups.
//!
//! # How each cache is invalidated
//!
//! - **Attributes:** by a notification that takes no lock. If the kernel checks permissions, the
//!   inode's dentries expire too, because only a lookup refreshes the owner that chmod(2) checks.
//! - **Dentries:** one at a time, under the kernel's lock on the directory. A dentry that is known
//!   to be wrong is removed, and one that may still be right is only expired. In a non-admin's
//!   mount, dentries also expire when search permission may have changed ([`search_permission`]).
//!   A kernel that cannot expire dentries caches none, and is never notified of one ([`expiry`]).
//! - **File pages:** [`pages`] decides when, and [`page_invalidator`] sends the notification. Pages
//!   survive this mount's own writes.
//! - **Listings:** by invalidating the directory's pages ([`dir_cache`]).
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
//!    waits for the other's invalidation, which needs that lock. To avoid the deadlock, a mount
//!    acknowledges without waiting for a directory that it is changing, and removes the dentry
//!    afterwards. Meanwhile it marks the directory as stale ([`dir_refs`]) and, if the kernel
//!    checks permissions, delays paths through it at their `getattr`.
//! 5. **A read is in flight.** Its pages are locked and may receive old data. The other pages are
//!    invalidated at once, and these when the read ends.
//! 6. **A write is in flight.** A reader can refill its pages with old data, after an invalidation
//!    or during a direct write. The written range is invalidated again after the write.
//! 7. **A file grows or shrinks.** A cached last page would show zeros past the end of its data. So
//!    the mount sets the kernel's size itself before the change is acknowledged, in order with the
//!    reads in flight ([`sizes`]).
//!
//! An acknowledgement waits at most 300 ms for each directory lock or locked page range, because
//! the holder may be waiting for another mount. The invalidation then completes in the background.
//! [`stale_names`] limits the harm of a dentry that is still there.

pub mod dir_cache;
pub mod dir_refs;
pub mod eviction;
pub mod expiry;
pub mod inodes;
pub mod invalidator;
pub mod lookup_stats;
pub mod mappings;
pub mod page_invalidator;
pub mod pages;
pub mod resizes;
pub mod search_permission;
pub mod size_probe;
pub mod sizes;
pub mod stale_names;
pub mod ttl;
pub mod zeroing;
