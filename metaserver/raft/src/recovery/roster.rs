//! The members of the group, kept in `DIR/members` so that a metaserver knows whom to ask when its log and state are
//! unreadable. Its configuration names only the members of the time when it was created.

use super::small_file::{self, Stored};
use crate::machine::read_membership;
use crate::members::members_of;
use crate::types::Membership;
use crate::{GroupMember, snapshot};
use quarry_common::Result;
use quarry_common::ids::ServerId;
use quarry_metaserver_store::{current_generation, open_read_only};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

/// The file of the roster. It exists once a replica has caught up with its group.
pub const MEMBERS: &str = "members";

/// The members as of one entry of the log.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Roster {
    /// The index of that entry. `None` if the members come from the configuration.
    pub(crate) at: Option<u64>,
    pub(crate) members: Vec<GroupMember>,
}

impl Roster {
    pub(crate) fn of(membership: &Membership) -> Roster {
        Roster {
            at: membership.log_id().map(|id| id.index),
            members: members_of(membership),
        }
    }

    /// The newest roster that is readable in `dir`, or else the configured members and `own`.
    pub(super) fn load(
        dir: &Path,
        own: ServerId,
        configured: &BTreeMap<ServerId, String>,
    ) -> Roster {
        let in_file = match small_file::read(&dir.join(MEMBERS)) {
            Ok(Stored::Valid(roster)) => Some(roster),
            _ => None,
        };
        let in_state = || {
            let path = current_generation(&dir.join("state")).ok()??;
            let state = open_read_only(&path).ok()??;
            Some(Roster::of(&read_membership(&*state).ok()?))
        };
        let snapshot = snapshot::newest(&dir.join("snapshots")).ok().flatten();
        let in_snapshot = snapshot.map(|(meta, _)| Roster::of(&meta.last_membership));
        let stored = [in_file, in_state(), in_snapshot].into_iter().flatten();
        // An older roster may predate this metaserver's addition to the group.
        let stored = stored.filter(|roster| roster.contains(own));
        if let Some(roster) = stored.max_by_key(|roster| roster.at) {
            return roster;
        }
        let mut addresses = configured.clone();
        addresses.entry(own).or_default();
        let member = |(id, address)| GroupMember {
            id,
            address,
            votes: true,
        };
        Roster {
            at: None,
            members: addresses.into_iter().map(member).collect(),
        }
    }

    pub(crate) fn store(&self, dir: &Path) -> Result<()> {
        small_file::write(&dir.join(MEMBERS), self)
    }

    pub(crate) fn contains(&self, id: ServerId) -> bool {
        self.members.iter().any(|member| member.id == id)
    }

    /// The voters apart from `own`.
    pub(crate) fn other_voters(&self, own: ServerId) -> Vec<ServerId> {
        let voters = self.members.iter().filter(|member| member.votes);
        voters
            .map(|member| member.id)
            .filter(|id| *id != own)
            .collect()
    }
}
