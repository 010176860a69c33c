//! How long the kernel may believe what it was told. Every such time is decided here.

use std::time::Duration;

/// How long that is believed of which the metaserver would tell that others change it: the kernel is told then.
pub const LEASED: Duration = Duration::from_secs(3_600);

/// How long names and attributes in a snapshot are believed: they never change, but the snapshot may be deleted.
pub const SNAPSHOT_TTL: Duration = Duration::from_secs(5);

/// How long names and attributes are believed by the clock alone, where nobody tells what others change: while there is no
/// watch, and of a file with bytes that are not committed. What a change has overtaken is not believed at all.
///
/// A name is asked for each time it is used then, and the answer has the attributes: whoever opens a file by its name sees it as
/// it is. Only what stays open is believed for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ttl {
    /// From a name to its inode.
    pub names: Duration,
    /// From an inode to its attributes.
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
    /// Nothing is believed.
    pub const NONE: Ttl = Ttl::of(Duration::ZERO);

    /// Names and attributes are believed for so long.
    pub const fn of(both: Duration) -> Ttl {
        Ttl {
            names: both,
            attributes: both,
        }
    }

    /// Whether names and attributes that nobody asked for yet are worth being told: they are forgotten at once otherwise.
    pub fn caches_dentries(&self) -> bool {
        !self.names.is_zero()
    }
}
