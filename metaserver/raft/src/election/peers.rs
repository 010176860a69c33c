//! The members' reports to each other, by which they notice a rolled-back log and show who is being rebuilt.
//!
//! Every member asks the others once a second, and remembers the highest committed entry that each one has held. A
//! committed entry never leaves a log, except into the state. So a member that learns that it once held more than it
//! holds now was rolled back, and stops voting until it has caught up. After a start it asks before it votes.

use super::divergence::Rejections;
use super::eligibility::{Floor, Loss, Rebuild};
use crate::group::failed;
use crate::recovery::{RESTORE, Roster};
use crate::sync_times::SyncReport;
use crate::transport::wire::{RaftCall, RaftReply};
use crate::types::{LogId, node_id};
use crate::{Consensus, GroupMember, Network, Raft};
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::sync::lock;
use quarry_common::wire::meta::RaftProgress;
use quarry_common::worker::Worker;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::blocking;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How long a member has to report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// The interval between attempts until the first member has answered.
const UNANSWERED_EVERY: Duration = Duration::from_millis(100);

/// A slow disk stays reported for this long while its member does not answer, which that disk may cause.
const SLOW_DISK_KEPT_FOR: Duration = Duration::from_secs(30);

/// A member's report to another. The first release reports only its progress.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) progress: RaftProgress,
    /// The last entry of its log.
    end: Option<LogId>,
    /// Why it does not vote, if it has lost entries.
    loss: Option<Loss>,
    pub(crate) roster: Roster,
    /// The highest committed index that it knows the caller to have held.
    caller_held: Option<u64>,
    /// Sent beside the report, from revision 3 on.
    #[serde(skip)]
    syncs: SyncReport,
}

/// The members' answers. A metaserver that runs but cannot take part answers `Busy`, with the reason.
pub(crate) type Reports = BTreeMap<ServerId, Result<Report>>;

/// Asks all `members` at once.
pub(crate) async fn ask_reports(
    network: &Network,
    shard: ShardId,
    members: BTreeMap<ServerId, String>,
    timeout: Duration,
) -> Reports {
    let mut asked = tokio::task::JoinSet::new();
    for (id, address) in members {
        let network = network.clone();
        asked.spawn(async move {
            let call = |call| network.call(shard, id, &address, call, timeout);
            let mut reply = call(RaftCall::ReportWithSyncs).await;
            for older in [RaftCall::Report, RaftCall::Standing] {
                if matches!(&reply, Err(error) if error.code == Code::NotSupported) {
                    reply = call(older).await;
                }
            }
            let report = reply.and_then(|reply| match reply {
                RaftReply::ReportWithSyncs(report, syncs) => Ok(Report { syncs, ..*report }),
                RaftReply::Report(report) => Ok(*report),
                RaftReply::Standing(progress) => Ok(Report {
                    progress,
                    ..Report::default()
                }),
                _ => Err(crate::transport::network::unexpected_reply()),
            });
            (id, report)
        });
    }
    // Not `join_all`, which panics if the runtime cancels a task.
    let mut reports = Reports::new();
    while let Some(answer) = asked.join_next().await {
        reports.extend(answer.ok());
    }
    reports
}

/// This member's findings about the group and about its own files.
pub(crate) struct Peers {
    dir: PathBuf,
    findings: Mutex<Findings>,
    rejections: Rejections,
}

#[derive(Default)]
struct Findings {
    /// One warning for each other member that cannot take part.
    warnings: Vec<String>,
    /// The typical sync of each other member whose disk is slow, and when it reported that.
    slow_disks: BTreeMap<ServerId, (Duration, Instant)>,
    /// Damage that a sole metaserver has found in its files.
    damage: Option<String>,
    /// Whether another member was being rebuilt from an empty log in the last round.
    sees_rebuild: bool,
    /// The roster in the directory.
    stored: Roster,
}

impl Peers {
    pub(crate) fn new(dir: PathBuf) -> Peers {
        Peers {
            dir,
            findings: Mutex::default(),
            rejections: Rejections::default(),
        }
    }

    fn findings(&self) -> MutexGuard<'_, Findings> {
        lock(&self.findings)
    }
}

impl Raft {
    /// Exchanges reports with the other members, forever.
    #[doc(hidden)]
    pub async fn watch_peers(&self, worker: Worker) {
        loop {
            worker.step(self.check_peers()).await;
            if self.eligibility.is_checked() {
                worker.tick().await
            } else {
                tokio::time::sleep(UNANSWERED_EVERY).await
            }
        }
    }

    /// Checks that no other process is this member. Of two, the one at the address that the group knows continues.
    ///
    /// # Errors
    /// `Configuration` if this process, which is at `address`, must stop.
    #[doc(hidden)]
    pub async fn check_no_twin(&self, address: &str) -> Result<()> {
        let own = self.roster();
        if own.at.is_none() {
            return Ok(());
        }
        let reports = ask_reports(&self.network, self.shard, self.others(), REPORT_TIMEOUT).await;
        let rosters = reports.values().flatten().map(|report| &report.roster);
        let newest = rosters
            .chain([&own])
            .max_by_key(|roster| roster.at)
            .unwrap_or(&own);
        let elsewhere = newest
            .members
            .iter()
            .find(|member| member.id == self.server && member.address != address);
        if let Some(GroupMember { id, address, .. }) = elsewhere
            && tokio::time::timeout(REPORT_TIMEOUT, self.network.finds_twin(*id, address)).await
                == Ok(true)
        {
            let text = format!(
                "metaserver {id} is already running: another process with its identity answers at {address}; if the \
                 metaserver has moved there, disable it on this machine and delete its directory"
            );
            return Err(Error::new(Code::Configuration, text));
        }
        Ok(())
    }

    /// Runs one round of reports.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub(crate) async fn check_peers(&self) -> Result<()> {
        let reports = ask_reports(&self.network, self.shard, self.others(), REPORT_TIMEOUT).await;
        self.note_syncs(&reports);
        let mut outcome = Ok(());
        for (id, report) in &reports {
            if let Ok(report) = report {
                self.acknowledged
                    .note_held(node_id(*id), report.progress.applied);
                outcome = outcome.and(self.check_rollback(*id, report));
                if report.roster.at > self.members_at() {
                    self.suggest_addresses(&report.roster.members);
                }
            }
        }
        if self.other_voters().is_empty() || reports.values().any(Result::is_ok) {
            self.eligibility.mark_checked();
        }
        let loss = self.eligibility.rebuild().map(|rebuild| rebuild.loss);
        if self.eligibility.is_new()
            && let Some(floor) = floor(self.server, loss, &reports)
            && self.eligibility.set_floor(floor)
            && loss == Some(Loss::Copied)
            && self.timer.end.get() >= floor.end
        {
            self.timer.allow(true);
        }
        let warnings = reports.iter().filter_map(|(id, report)| match report {
            Ok(report) => report.loss.map(|loss| warning(*id, loss)),
            Err(error) => (error.code == Code::Busy).then(|| error.text.clone()),
        });
        self.peers.findings().warnings = warnings.collect();
        outcome = outcome.and(self.prepare_snapshot(&reports).await);
        let compared = self.check_divergence(&self.peers.rejections, REPORT_TIMEOUT);
        outcome.and(compared.await).and(self.store_roster())
    }

    fn note_syncs(&self, reports: &Reports) {
        let voters = self.other_voters();
        let answered = voters
            .keys()
            .filter_map(|id| reports.get(id)?.as_ref().ok());
        let times = answered.map(|report| report.syncs.longest).collect();
        self.network.syncs().set_others(times, voters.len());

        let mut findings = self.peers.findings();
        findings.slow_disks.retain(|id, (_, at)| {
            reports.get(id).is_some_and(Result::is_err) && at.elapsed() < SLOW_DISK_KEPT_FOR
        });
        for (id, report) in reports {
            if let Some(sync) = report.as_ref().ok().and_then(|report| report.syncs.slow) {
                findings.slow_disks.insert(*id, (sync, Instant::now()));
            }
        }
    }

    /// The typical sync of each member whose disk is persistently slow, including this one.
    pub(super) fn slow_disks(&self) -> BTreeMap<ServerId, Duration> {
        let own = self
            .network
            .syncs()
            .report()
            .slow
            .map(|sync| (self.server, sync));
        let findings = self.peers.findings();
        let others = findings
            .slow_disks
            .iter()
            .map(|(id, (sync, _))| (*id, *sync));
        others.chain(own).collect()
    }

    /// Takes a snapshot when another member's rebuild begins, so that it has few entries to replay afterwards.
    async fn prepare_snapshot(&self, reports: &Reports) -> Result<()> {
        let mut losses = reports.values().flatten().map(|report| report.loss);
        let sees_rebuild = losses.any(|loss| loss == Some(Loss::Damaged));
        let saw_rebuild = std::mem::replace(&mut self.peers.findings().sees_rebuild, sees_rebuild);
        if sees_rebuild && !saw_rebuild && !self.eligibility.is_new() {
            self.inner.trigger().snapshot().await.map_err(failed)?;
        }
        Ok(())
    }

    /// Stops voting if `peer` has seen this member hold an entry that it lacks now.
    fn check_rollback(&self, peer: ServerId, report: &Report) -> Result<()> {
        let progress = self.progress();
        let end = self.timer.end.get().map(|end| end.index);
        let holds = end.max(progress.last_log).max(progress.applied);
        let loss = self.eligibility.rebuild().map(|rebuild| rebuild.loss);
        let is_known = progress.is_new && loss != Some(Loss::Copied);
        let lost = report.caller_held.filter(|held| Some(*held) > holds);
        let Some(held) = lost.filter(|_| !is_known) else {
            return Ok(());
        };
        tracing::error!(
            "the files of this metaserver were rolled back: metaserver {peer} has seen it hold \
             entry {held}, which it lacks now; it does not vote until it is rebuilt from the others"
        );
        self.timer.allow(false);
        let rebuild = Rebuild {
            loss: Loss::RolledBack,
            roster: report.roster.clone(),
        };
        blocking(|| self.eligibility.begin_rebuild(rebuild))
    }

    fn roster(&self) -> Roster {
        Roster::of(&self.metrics_now().membership_config)
    }

    /// Keeps the roster in the directory current. A new log may still hold outdated members.
    #[doc(hidden)]
    pub fn store_roster(&self) -> Result<()> {
        if self.eligibility.is_new() {
            return Ok(());
        }
        let roster = self.roster();
        let mut findings = self.peers.findings();
        if roster.at.is_some() && findings.stored != roster {
            blocking(|| roster.store(&self.peers.dir))?;
            findings.stored = roster;
        }
        Ok(())
    }

    /// This member's report to `caller`.
    pub(super) fn report_to(&self, caller: ServerId) -> Report {
        Report {
            progress: self.progress(),
            end: self.timer.end.get(),
            loss: self.eligibility.rebuild().map(|rebuild| rebuild.loss),
            roster: self.roster(),
            caller_held: self.acknowledged.held(node_id(caller)),
            syncs: SyncReport::default(),
        }
    }

    /// Records damage in the files of the only metaserver, which keeps serving what it can still read.
    #[doc(hidden)]
    pub fn note_damage(&self, error: &Error) {
        let mut findings = self.peers.findings();
        if findings.damage.is_none() {
            let text = format!(
                "the files of metaserver {} are damaged ({}), and there is no other metaserver to \
                 rebuild them from; it serves what it can still read: {RESTORE}",
                self.server,
                error.clone()
            );
            tracing::error!("{text}");
            findings.damage = Some(text);
        }
    }

    /// One warning for each member that is damaged, being rebuilt, out of space or slow to sync, including this one,
    /// and one for recently rejected commands.
    pub(crate) fn member_warnings(&self) -> Vec<String> {
        let own = self.eligibility.rebuild();
        let own = own.map(|rebuild| warning(self.server, rebuild.loss));
        let slow = self.slow_disks().into_iter().map(|(id, sync)| {
            format!(
                "the disk of metaserver {id} is slow: a sync of its log takes {} ms; move its directory to a \
                 faster or less busy disk",
                sync.as_millis()
            )
        });
        let findings = self.peers.findings();
        let found = findings.damage.iter().chain(&findings.warnings).cloned();
        let rejected = self.peers.rejections.warning();
        own.into_iter()
            .chain(found)
            .chain(slow)
            .chain(rejected)
            .collect()
    }

    /// The members' warnings, if they may be the reason why no leader is heard.
    pub(crate) fn unfit_members(&self) -> Option<String> {
        if self.leader().is_some() && !self.timer.is_leader_silent() {
            return None;
        }
        let warnings = self.member_warnings();
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }
}

fn warning(id: ServerId, loss: Loss) -> String {
    let rebuilding = |cause: &str| {
        format!(
            "metaserver {id} is rebuilding, because its files were {cause}: it does not vote until \
             it has caught up with a leader (if none can be elected, start the other metaservers, \
             or {RESTORE})"
        )
    };
    match loss {
        Loss::Damaged => rebuilding("damaged"),
        Loss::RolledBack => rebuilding("rolled back"),
        Loss::Copied => format!(
            "the files of metaserver {id} are a copy and may be outdated: it does not vote until \
             it has caught up with a leader or has heard from all other metaservers (if the copy \
             is known to be current, stop it and remove the file 'new' from its directory)"
        ),
    }
}

/// The log end and term that a candidate or leader must reach to be accepted by a member whose log is new. There is a
/// floor only if no leader can be elected without votes from new logs.
///
/// That is the case in a group of two, where the other member holds every committed entry, and when the directories of
/// most members were moved. Every voter must have reported, so that the floor covers the longest log.
fn floor(own: ServerId, loss: Option<Loss>, reports: &Reports) -> Option<Floor> {
    let rosters = reports.values().flatten().map(|report| &report.roster);
    let roster = rosters.max_by_key(|roster| roster.at)?;
    let others = roster.other_voters(own);
    let mut members = roster.members.iter();
    if others.is_empty() || !members.any(|member| member.id == own && member.votes) {
        return None;
    }
    let mut floor = Floor::default();
    let mut established = 0;
    for id in &others {
        let report = reports.get(id)?.as_ref().ok()?;
        let both_are_copies = loss == Some(Loss::Copied) && report.loss == loss;
        if report.end.is_none() || (report.progress.is_new && !both_are_copies) {
            return None;
        }
        established += usize::from(!report.progress.is_new);
        floor.end = floor.end.max(report.end);
        floor.term = floor.term.max(report.progress.term);
    }
    (2 * established <= others.len() + 1).then_some(floor)
}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;
    use crate::GroupMember;
    use openraft::CommittedLeaderId;

    /// Voters 1 to `count`.
    pub(crate) fn roster(count: u32) -> Roster {
        let member = |id| GroupMember {
            id: ServerId(id),
            address: format!("m{id}:1"),
            votes: true,
        };
        Roster {
            at: Some(0),
            members: (1..=count).map(member).collect(),
        }
    }

    /// The reports of members 2 and up, one letter each: intact, new, copied or down. A log ends at its member's id.
    pub(crate) fn reports(others: &str) -> Reports {
        let report = |(id, state): (u32, char)| {
            let report = Report {
                progress: RaftProgress {
                    term: id.into(),
                    is_new: state != 'i',
                    ..RaftProgress::default()
                },
                end: Some(LogId::new(CommittedLeaderId::new(1, 1), id.into())),
                loss: (state == 'c').then_some(Loss::Copied),
                roster: roster(others.len() as u32 + 1),
                caller_held: None,
                syncs: SyncReport::default(),
            };
            let down = Error::new(Code::Unreachable, "down");
            (ServerId(id), (state != 'd').then_some(report).ok_or(down))
        };
        (2..).zip(others.chars()).map(report).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::testing::reports;
    use super::*;

    #[test]
    fn a_new_log_votes_only_if_it_is_needed_and_the_longest_log_is_known() {
        let end = |loss, others| {
            let floor = floor(ServerId(1), Some(loss), &reports(others))?;
            Some(floor.end?.index)
        };
        assert_eq!(end(Loss::Damaged, "i"), Some(2));
        assert_eq!(end(Loss::Copied, "cc"), Some(3));
        assert_eq!(end(Loss::Copied, "ic"), Some(3));
        for others in ["ii", "ic", "in", "id", "n", "c", "d", "iiii"] {
            assert_eq!(end(Loss::Damaged, others), None, "{others}");
            assert_eq!(end(Loss::RolledBack, others), None, "{others}");
        }
        for others in ["ii", "id", "cd", "in", "cn"] {
            assert_eq!(end(Loss::Copied, others), None, "{others}");
        }
    }
}
