//! Runs the rounds of a mirror. Each one snapshots the source, replays the difference, and snapshots the target.

use super::admission::Ends;
use super::compare::Depth;
use super::holds;
use super::record::{self, TAKEN_OVER, Writer};
use super::refuse;
use super::replay::{self, Base};
use super::snapshots::{self, TEMPORARY, named};
use crate::client::Client;
use crate::tree::{Transfer, TransferEvent, path_of};
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::Snapshot;
use quarry_common::wire::meta::mirror::{Mirror, Round, SNAPSHOT_PREFIX, Site, Target};
use std::sync::Arc;
use std::time::Duration;

/// The length of an error in the record, in characters.
const ERROR_CHARS_MAX: usize = 800;

/// The settings of a mirror.
pub struct Settings {
    pub source: Vec<u8>,
    pub target: Vec<u8>,
    /// The number of snapshots that the target keeps.
    pub keep: usize,
    pub max_lag: Duration,
    /// Whether the first round may go back to an older common snapshot.
    pub resync: bool,
}

impl Settings {
    pub(super) fn record(
        &self,
        old: Option<Mirror>,
        here: &Site,
        peer: &Site,
        now: Nanos,
    ) -> Mirror {
        let here = here.clone();
        let peer = peer.clone();
        let max_lag = self.max_lag;
        match old {
            Some(old) => Mirror {
                here,
                peer,
                max_lag,
                ..old
            },
            None => Mirror {
                here,
                peer,
                max_lag,
                serial: 0,
                created: now,
                synced: None,
                error: None,
                target: None,
            },
        }
    }
}

/// One process's run of a mirror. It keeps no progress of its own.
pub struct Runner {
    pub(super) settings: Settings,
    pub(super) number: u64,
    /// The mirror, once both of its directories were found.
    pub(super) id: Option<u64>,
    pub(super) has_run: bool,
}

/// A round with its snapshots.
struct Work {
    round: Round,
    base: Option<Base>,
    next: Snapshot,
    /// The target's snapshots, if this round has done the repairs that their holds request.
    repaired: Vec<Snapshot>,
}

impl Runner {
    pub fn new(settings: Settings) -> Runner {
        Runner {
            settings,
            number: rand::random(),
            id: None,
            has_run: false,
        }
    }

    /// Brings the target up to the present, after finishing an interrupted round. Returns the name of the new snapshot.
    ///
    /// # Errors
    /// `Configuration` if an operator has to decide; those of both clusters.
    #[inline(never)]
    pub fn catch_up<'a>(
        &'a mut self,
        source: &'a Client,
        target: &'a Client,
        transfer: &'a Arc<Transfer>,
    ) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            loop {
                let ends = Box::pin(Ends::find(source, target, &self.settings)).await?;
                self.id = Some(ends.id);
                let (mut writer, state) = ends
                    .claim(&self.settings, self.number, self.has_run)
                    .await?;
                let is_resync = self.settings.resync && !self.has_run;
                self.has_run = true;
                request_repair(&ends, &state, is_resync).await?;
                match interrupted(&ends, &state).await? {
                    Some(work) => {
                        Box::pin(self.finish(&ends, &mut writer, &work, transfer)).await?
                    }
                    None => {
                        let work =
                            Box::pin(self.begin(&ends, &mut writer, &state, transfer)).await?;
                        Box::pin(self.finish(&ends, &mut writer, &work, transfer)).await?;
                        return Ok(work.round.name);
                    }
                }
            }
        })
    }

    /// Whether a service should stop after this error.
    pub fn is_final(&self, error: &Error) -> bool {
        error.code == Code::Configuration || !self.has_run && matches!(error.kind(), Kind::Posix(_))
    }

    /// Stores the cause of a failed round for `quarry status`, if the target's cluster responds.
    #[inline(never)]
    pub fn record_failure<'a>(&'a self, target: &'a Client, error: &'a Error) -> BoxFuture<'a, ()> {
        let is_ours = |state: &Target| !self.has_run || state.runner == self.number;
        let add = move |record: Option<Mirror>, _| match record {
            Some(record) if record.target.as_ref().is_some_and(is_ours) => {
                let error = Some(error.to_string().chars().take(ERROR_CHARS_MAX).collect());
                Ok(Some(Mirror { error, ..record }))
            }
            _ => refuse(TAKEN_OVER),
        };
        Box::pin(async move {
            if let Some(id) = self.id
                && let Err(error) = record::update(target, id, add).await
            {
                tracing::debug!(%error, "cannot record the failure of a round");
            }
        })
    }

    /// Returns the target to the newest common snapshot, repairs it on request, and takes the next one of the source.
    async fn begin(
        &self,
        ends: &Ends,
        writer: &mut Writer,
        state: &Target,
        transfer: &Arc<Transfer>,
    ) -> Result<Work> {
        let Writer { id, dir, .. } = *writer;
        let is_changed = match ends.common() {
            Some((_, ours)) => snapshots::is_outdated(&writer.client, ours).await?,
            None => writer.client.stat_inode(dir).await?.size > 0,
        };
        if is_changed && state.has_own_changes {
            let name = snapshots::name("diverged-", id, Nanos::now());
            snapshots::take(&writer.client, dir, &name).await?;
            let text = format!("its own changes are kept in the snapshot {name}");
            transfer.notify(TransferEvent::Warning(
                path_of(&self.settings.target),
                &text,
            ));
        }
        if state.has_own_changes || state.round.is_some() {
            writer
                .update(|_, state| (state.has_own_changes, state.round) = (false, None))
                .await?;
            self.report_to_source(ends, None).await?;
        }
        let mut base = ends.common().map(|(source, target)| Base {
            source: source.clone(),
            target: target.clone(),
        });
        let mut repaired = snapshots::complete_snapshots(&writer.client, dir, id).await?;
        if let Some(base) = &mut base {
            let mut depth = holds::requested(&repaired);
            if is_changed {
                if depth.is_some()
                    && !state.has_own_changes
                    && replay::is_being_repaired(writer, base).await?
                {
                    depth = depth.max(Some(Depth::Metadata))
                } else {
                    replay::roll_back(writer, &base.target, transfer).await?
                }
            }
            if let Some(depth) = depth
                && !replay::repair(&ends.source.client, base, depth, writer, transfer)
                    .await
                    .map_err(explain)?
            {
                repaired.clear();
            }
            // Rollbacks and repairs give files new inodes, so the old snapshot cannot identify them.
            if is_changed || depth.is_some() {
                let name = snapshots::name(TEMPORARY, id, Nanos::now());
                base.target = snapshots::take(&writer.client, dir, &name).await?;
            }
        } else {
            replay::clear(writer).await?;
        }
        let began = record::list(&writer.client).await?.now;
        let round = Round {
            base: base.as_ref().map(|base| (base.source.at, base.target.at)),
            name: snapshots::name(SNAPSHOT_PREFIX, id, began),
            began,
        };
        writer
            .update(|_, state| state.round = Some(round.clone()))
            .await?;
        let next = snapshots::take(&ends.source.client, ends.source.site.dir, &round.name).await?;
        ends.check_incarnation().await?;
        Ok(Work {
            round,
            base,
            next,
            repaired,
        })
    }

    async fn finish(
        &self,
        ends: &Ends,
        writer: &mut Writer,
        work: &Work,
        transfer: &Arc<Transfer>,
    ) -> Result<()> {
        let Work {
            round, base, next, ..
        } = work;
        let id = writer.id;
        let dir = writer.dir;
        let source = &ends.source.client;
        let keep = self.settings.keep;
        snapshots::hold(source, next).await?;
        let copy = match named(&ends.target.snapshots, &next.name) {
            Some(copy) => copy.clone(),
            None => {
                // With a lower --keep, this frees space on a full target.
                if let Some((_, ours)) = ends.common() {
                    snapshots::prune(&writer.client, id, ours, keep).await?;
                }
                replay::replay(source, base.as_ref(), next, writer, transfer)
                    .await
                    .map_err(explain)?;
                snapshots::take(&writer.client, dir, &round.name).await?
            }
        };
        snapshots::hold(&writer.client, &copy).await?;
        let complete = |record: &mut Mirror, state: &mut Target| {
            (record.synced, record.error, state.round) = (Some(round.began), None, None);
        };
        writer.update(complete).await?;
        self.report_to_source(ends, Some(next.taken_at())).await?;
        holds::release_requests(&writer.client, &work.repaired).await?;
        // The source has requests only from its time as a target.
        holds::release_requests(source, &ends.source.snapshots).await?;
        for end in [&ends.source, &ends.target] {
            holds::release_expired(&end.client, &end.snapshots, round.began).await?;
        }
        snapshots::prune(source, id, next, 1).await?;
        snapshots::prune(&writer.client, id, &copy, keep).await?;
        snapshots::delete_temporary(&writer.client, dir, id).await
    }

    /// Lets the source's cluster report the lag too, because the target's site may be the one that fails.
    async fn report_to_source(&self, ends: &Ends, synced: Option<Nanos>) -> Result<()> {
        let change =
            |old, now| match self
                .settings
                .record(old, &ends.source.site, &ends.target.site, now)
            {
                Mirror {
                    target: Some(_), ..
                } => refuse(TAKEN_OVER),
                record => Ok(Some(Mirror {
                    synced: synced.map(|at| at.min(now)).or(record.synced),
                    ..record
                })),
            };
        record::update(&ends.source.client, ends.id, change)
            .await
            .map(drop)
    }
}

/// Has a resync repair the target. The request outlasts an interruption.
async fn request_repair(ends: &Ends, state: &Target, is_resync: bool) -> Result<()> {
    let (ours, depth) = match ends.common() {
        // A failback does not wait for a listing of the other site unless data is lost.
        Some((_, ours)) if state.has_own_changes => (ours, Depth::Losses),
        Some((_, ours)) if is_resync => (ours, Depth::Metadata),
        _ => return Ok(()),
    };
    holds::request_repair(&ends.target.client, ours, depth).await
}

/// The round that was interrupted, if all of its snapshots still exist.
async fn interrupted(ends: &Ends, state: &Target) -> Result<Option<Work>> {
    let Some(round) = state.round.clone() else {
        return Ok(None);
    };
    let theirs = &ends.source.snapshots;
    let ours = ends
        .target
        .client
        .snapshots_of(ends.target.site.dir)
        .await?;
    let find = |all: &[Snapshot], at| all.iter().find(|snapshot| snapshot.at == at).cloned();
    let base = round.base.and_then(|(source, target)| {
        Some(Base {
            source: find(theirs, source)?,
            target: find(&ours, target)?,
        })
    });
    let next =
        named(theirs, round.name.as_bytes()).filter(|_| base.is_some() == round.base.is_some());
    Ok(next.cloned().map(|next| Work {
        round,
        base,
        next,
        repaired: Vec::new(),
    }))
}

fn explain(error: Error) -> Error {
    if error.code == Code::ClusterFull || error.code.is_quota() {
        error.context("the target is full, and keeps its last complete snapshot")
    } else {
        error
    }
}
