//! Creating and changing pools, and how clients of the first release see an erasure pool.
//!
//! Those clients cannot decode [`Redundancy::Erasure`], so they are shown a replicated pool that survives the same
//! number of failures. Its rows are unchanged: every member answers an ordinary read with the chunk's original bytes.

use crate::erasure::Scheme;
use crate::error::{Code, Error, Result};
use crate::ids::{DiskId, PoolId};
use crate::map::rules::Domain;
use crate::map::{Pool, Redundancy};
use crate::wire::meta::MetaReply;
use crate::wire::meta::admin::AdminReply;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The longest name of a pool, in bytes.
pub const POOL_NAME_LEN_MAX: usize = 32;

/// An erasure pool to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewPool {
    /// The pool's name; see [`check_pool_name`].
    pub name: String,
    /// The pool's erasure code.
    pub scheme: Scheme,
}

/// A request about pools and device classes. The reply is empty, except to `Classes`.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolsOp {
    /// Lists the classes. Open to all users.
    Classes,
    /// From a dataserver: the class of each of its disks.
    ReportClasses(Vec<(DiskId, Option<String>)>),
    /// Creates an erasure pool unless it exists, and gives it these settings.
    Create(NewPool, PoolSettings),
    /// Changes the settings of a pool.
    Set(PoolId, PoolSettings),
    /// Removes an empty erasure pool, as soon as its garbage is deleted.
    Remove(PoolId),
}

/// New settings for a pool. `None` leaves a setting as it is.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSettings {
    /// The number of replicas.
    pub replicas: Option<u8>,
    /// The members that a group needs to accept writes. By default it follows a change of `replicas`.
    pub min_members: Option<u8>,
    /// The device class, or `Some(None)` for all disks.
    pub class: Option<Option<String>>,
    /// The failure domain.
    pub domain: Option<Domain>,
}

/// The disks and pools that have a device class.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Classes {
    /// The class of each disk, as its dataserver reported it.
    pub disks: BTreeMap<DiskId, String>,
    /// The class to which each pool is restricted.
    pub pools: BTreeMap<PoolId, String>,
}

impl Classes {
    /// The disks of a class, in ascending order.
    pub fn disks_of(&self, class: &str) -> Vec<DiskId> {
        let disks = self.disks.iter().filter(|(_, other)| *other == class);
        disks.map(|(disk, _)| *disk).collect()
    }
}

/// The word that commands use for a pool without a class.
#[doc(hidden)]
pub const ANY_CLASS: &str = "any";

/// Checks the name of a device class, which has the form of a pool's name.
///
/// # Errors
/// `Invalid`.
#[doc(hidden)]
pub fn check_class(class: &str) -> Result<()> {
    if class != ANY_CLASS && check_pool_name(class).is_ok() {
        return Ok(());
    }
    let shown: String = class.escape_debug().take(2 * POOL_NAME_LEN_MAX).collect();
    let text = format!(
        "invalid device class '{shown}': expected a name such as ssd, other than '{ANY_CLASS}', that starts with a \
         letter and has at most {POOL_NAME_LEN_MAX} letters, digits and characters of -_+."
    );
    Err(Error::new(Code::Invalid, text))
}

/// Checks the name of a new pool. It starts with a letter, because commands accept a pool's name or its number.
///
/// # Errors
/// `Invalid`.
pub fn check_pool_name(name: &str) -> Result<()> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_+.".contains(c);
    if name.len() <= POOL_NAME_LEN_MAX
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(is_allowed)
    {
        return Ok(());
    }
    let shown: String = name.chars().take(2 * POOL_NAME_LEN_MAX).collect();
    let text = format!(
        "invalid pool name '{}': expected at most {POOL_NAME_LEN_MAX} letters, digits or any of '-_+.', starting \
         with a letter",
        shown.escape_debug()
    );
    Err(Error::new(Code::Invalid, text))
}

impl MetaReply {
    /// Shows the erasure pools in a map or a status as replicated, for a client of the first release.
    pub fn hide_erasure_coding(&mut self) {
        match self {
            MetaReply::Map(update) => {
                if let Some(topology) = &mut update.topology {
                    topology.pools.values_mut().for_each(show_as_replicated);
                }
            }
            MetaReply::Admin(AdminReply::Status(status)) => {
                for (_, pool, _) in &mut status.pools {
                    show_as_replicated(pool);
                }
            }
            _ => {}
        }
    }
}

fn show_as_replicated(pool: &mut Pool) {
    if pool.redundancy.scheme().is_some() {
        let replicas = pool.redundancy.copies() as u8;
        pool.redundancy = Redundancy::Replicated {
            replicas,
            min_members: replicas,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Epoch;
    use crate::map::{FailureDomain, MapUpdate, Topology};

    #[test]
    fn a_pool_name_cannot_be_taken_for_a_number_or_break_a_table() {
        for name in ["cold", "RS-6+3", "a", &"x".repeat(POOL_NAME_LEN_MAX)] {
            assert_eq!(check_pool_name(name), Ok(()));
        }
        let long = "x".repeat(POOL_NAME_LEN_MAX + 1);
        for name in ["", "2", "6+3", "a b", "a\n", "a/b", "é", &long] {
            assert_eq!(check_pool_name(name).unwrap_err().code, Code::Invalid);
        }
    }

    #[test]
    fn the_first_release_sees_replicas_that_survive_as_many_failures() {
        let map = |redundancies: [Redundancy; 2]| {
            let pool = |redundancy| Pool {
                name: "pool".into(),
                redundancy,
                failure_domain: FailureDomain::Host,
                pg_count: 16,
                chunk_len_max: 64 << 20,
                in_use: true,
                exceptions: BTreeMap::new(),
            };
            MetaReply::Map(MapUpdate {
                epoch: Epoch(7),
                topology: Some(Topology {
                    pools: (1..).map(PoolId).zip(redundancies.map(pool)).collect(),
                    ..Topology::default()
                }),
                rows: Vec::new(),
                next: None,
            })
        };
        let replicated = |replicas, min_members| Redundancy::Replicated {
            replicas,
            min_members,
        };
        let erasure = Redundancy::Erasure(Scheme::new(6, 3).unwrap());
        let mut reply = map([replicated(3, 2), erasure]);
        reply.hide_erasure_coding();
        assert_eq!(reply, map([replicated(3, 2), replicated(4, 4)]));
    }
}
