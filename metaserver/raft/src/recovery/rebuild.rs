//! Decides whether a damaged metaserver can be rebuilt from the other members, and prepares its directory for that.

use super::set_aside::set_aside;
use super::{RESTORE, Roster};
use crate::Network;
use crate::election::{Loss, Rebuild, Reports, ask_reports, replies_needed};
use quarry_common::Result;
use quarry_common::ids::{ServerId, ShardId};
use quarry_metaserver_store::blocking;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long the other members have to answer.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The next step for a damaged metaserver.
#[derive(Debug, PartialEq)]
pub enum Decision {
    /// Enough intact members are running to hold every committed entry.
    Rebuild,
    /// Not yet, for this reason.
    Wait(String),
    /// There is no other member.
    Alone,
}

/// Prepares the rebuild of one metaserver.
pub struct Rebuilder {
    dir: PathBuf,
    own: ServerId,
    shard: ShardId,
    /// The newest known members.
    roster: Roster,
    /// The addresses of all current and former members.
    contacts: BTreeMap<ServerId, String>,
}

impl Rebuilder {
    /// `configured` are the members that the configuration names.
    pub fn new(
        dir: &Path,
        (own, shard): (ServerId, ShardId),
        configured: BTreeMap<ServerId, String>,
    ) -> Rebuilder {
        Rebuilder {
            dir: dir.to_owned(),
            own,
            shard,
            roster: Roster::load(dir, own, &configured),
            contacts: configured,
        }
    }

    /// Whether this metaserver was the only voter, as far as its own files tell.
    pub fn is_alone(&self) -> bool {
        self.roster.other_voters(self.own).is_empty()
    }

    /// Asks the other members once. Changes nothing.
    pub async fn ask(&mut self, network: &Network) -> Decision {
        let members = self.roster.members.iter();
        self.contacts
            .extend(members.map(|member| (member.id, member.address.clone())));
        self.contacts.remove(&self.own);
        let contacts = self.contacts.clone();
        let reports = ask_reports(network, self.shard, contacts, REPORT_TIMEOUT).await;
        for report in reports.values().flatten() {
            if !report.progress.is_new && report.roster.at > self.roster.at {
                self.roster = report.roster.clone();
            }
        }
        decide(self.own, &self.roster, &reports)
    }

    /// Sets the damaged files aside, and returns their new directory. Only for [`Decision::Rebuild`].
    ///
    /// # Errors
    /// The directory cannot be changed.
    pub fn begin(self) -> Result<PathBuf> {
        let rebuild = Rebuild {
            loss: Loss::Damaged,
            roster: self.roster,
        };
        blocking(|| {
            // Write the marker first, so that this member cannot vote with the partial files that a crash may leave.
            rebuild.store(&self.dir)?;
            set_aside(&self.dir)
        })
    }
}

/// Every majority must include an intact member that answered. Otherwise the damaged files may hold the only copy of a
/// committed entry.
fn decide(own: ServerId, roster: &Roster, reports: &Reports) -> Decision {
    if !roster.contains(own) {
        return Decision::Wait(
            "it is not a member of the cluster any more: stop it and remove its directory".into(),
        );
    }
    let others = roster.other_voters(own);
    if others.is_empty() {
        return Decision::Alone;
    }
    let mut unfit = Vec::new();
    for id in &others {
        match reports.get(id) {
            Some(Ok(report)) if !report.progress.is_new => {}
            Some(Ok(_)) => unfit.push(format!("metaserver {id} has an incomplete log")),
            _ => unfit.push(format!("metaserver {id} is down or damaged")),
        }
    }
    let needed = replies_needed(others.len() + 1);
    if others.len() - unfit.len() >= needed {
        return Decision::Rebuild;
    }
    Decision::Wait(format!(
        "a rebuild needs {needed} of the other metaservers intact, but {}: start them; if they \
         are lost or damaged too, {RESTORE}",
        unfit.join(" and ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::election::testing::{reports, roster};

    #[test]
    fn files_are_given_up_only_if_every_majority_has_an_intact_member() {
        // One letter for each of the other members: intact, new or down.
        let rebuilds = |others: &str| {
            let all = roster(others.len() as u32 + 1);
            decide(ServerId(1), &all, &reports(others)) == Decision::Rebuild
        };
        for others in ["i", "ii", "iid", "iiid", "iiin"] {
            assert!(rebuilds(others), "{others}");
        }
        for others in ["d", "n", "id", "in", "dd", "idn", "iidd", "iinn"] {
            assert!(!rebuilds(others), "{others}");
        }
        let none = Reports::new();
        assert_eq!(decide(ServerId(1), &roster(1), &none), Decision::Alone);
        let removed = decide(ServerId(9), &roster(3), &reports("ii"));
        assert!(matches!(removed, Decision::Wait(why) if why.contains("not a member")));
    }
}
