//! The times for which the kernel may cache dentries and attributes.

use std::time::Duration;

/// The TTL of entries that the invalidation stream covers. It can be long because every change
/// invalidates them.
pub const LEASED: Duration = Duration::from_secs(3_600);

/// The TTL of dentries and attributes in a snapshot. They never change, but the snapshot may be
/// deleted.
pub const SNAPSHOT_TTL: Duration = Duration::from_secs(5);

/// The TTLs of entries that no invalidation covers: all entries with `-o ttl`, and the
/// attributes of a file with uncommitted writes.
///
/// By default every use of a name causes a lookup, whose reply carries the attributes, so opening a
/// file by name always sees its current state. Only files that stay open use cached attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ttl {
    /// The TTL of a dentry.
    pub names: Duration,
    /// The TTL of attributes.
    pub attributes: Duration,
}

impl Default for Ttl {
    fn default() -> Ttl {
        Ttl {
            names: Duration::ZERO,
            attributes: Duration::from_millis(900),
        }
    }
}

impl Ttl {
    /// Caches nothing.
    pub const NONE: Ttl = Ttl::of(Duration::ZERO);

    /// Uses one TTL for both dentries and attributes.
    pub const fn of(both: Duration) -> Ttl {
        Ttl {
            names: both,
            attributes: both,
        }
    }

    /// Whether these TTLs let the kernel cache dentries at all.
    pub fn caches_dentries(&self) -> bool {
        !self.names.is_zero()
    }
}
