//! Decides which of two clusters has granted or withdrawn an access. It performs no IO.

use quarry_common::ids::{Gid, Uid};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// One thing that a user has. This is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Right {
    Account,
    Group(Gid),
    Key(String),
    Admin,
    Gateway,
    /// Of a mirrored directory's two paths, this has the lesser.
    Superuser(Vec<u8>),
    ProxyForEveryone,
    ProxyForUser(Uid),
    ProxyForGroup(Gid),
    ProxyFrom(Vec<String>),
}

/// A right of the user with this name and uid.
pub type Grant = (String, Uid, Right);

/// The grants of this cluster and of the one that `--from` names.
pub struct Comparison {
    pub ours: BTreeSet<Grant>,
    pub theirs: BTreeSet<Grant>,
    /// The grants that both clusters have had.
    pub shared: BTreeSet<Grant>,
    /// Whether the other cluster has imported from this one. This one then keeps its own changes.
    pub is_merge: bool,
}

impl Comparison {
    /// Whether this cluster has a grant that it must give up.
    pub fn is_withdrawn(&self, grant: &Grant) -> bool {
        self.ours.contains(grant)
            && !self.theirs.contains(grant)
            && (!self.is_merge || self.shared.contains(grant))
    }

    /// Whether this cluster has withdrawn a grant, which must not come back.
    pub fn is_outdated(&self, grant: &Grant) -> bool {
        self.is_merge && self.shared.contains(grant) && !self.ours.contains(grant)
    }

    /// A grant is shared from when both clusters have it until neither has.
    pub fn shared_after(&self, ours: &BTreeSet<Grant>) -> BTreeSet<Grant> {
        let pending = self
            .shared
            .iter()
            .filter(|one| ours.contains(one) || self.theirs.contains(one));
        ours.intersection(&self.theirs)
            .chain(pending)
            .cloned()
            .collect()
    }
}
