//! Creating pools, and how clients of the first release see an erasure pool.
//!
//! Those clients cannot decode [`Redundancy::Erasure`], so they are shown a replicated pool that survives the same
//! number of failures. Its rows are unchanged: every member answers an ordinary read with the chunk's original bytes.

use crate::erasure::Scheme;
use crate::error::{Code, Error, Result};
use crate::map::{Pool, Redundancy};
use crate::wire::meta::MetaReply;
use crate::wire::meta::admin::AdminReply;
use serde::{Deserialize, Serialize};

/// The longest name of a pool, in bytes.
pub const POOL_NAME_LEN_MAX: usize = 32;

/// An erasure pool to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewPool {
    /// Its name; see [`check_pool_name`].
    pub name: String,
    /// Its code.
    pub scheme: Scheme,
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
    use crate::ids::{Epoch, PoolId};
    use crate::map::{FailureDomain, MapUpdate, Topology};
    use std::collections::BTreeMap;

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
