//! Decides whether a directory may be mirrored onto another one, and makes the target read-only.

use super::record::{self, TAKEN_OVER, Writer, superuser};
use super::round::Settings;
use super::snapshots::{complete_snapshots, named};
use super::{failback, refuse};
use crate::client::Client;
use crate::client::namespace::shown;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::mirror::{Mirror, Round, Site, Target};
use quarry_common::wire::meta::{Snapshot, SnapshotChange};

/// The hold on a snapshot that the source has lost. Only an operator releases it.
const LOST_HOLD: &str = "resync";

const RESYNC: &str = "--resync follows the source, and keeps the present contents in a snapshot";

/// One end of a mirror, as it was found.
pub(super) struct End {
    pub client: Client,
    pub site: Site,
    /// The mirror's snapshots, oldest first.
    pub snapshots: Vec<Snapshot>,
    /// The mirrors that have their targets in this cluster.
    targets: Vec<Mirror>,
    /// The mirrors that have their sources in this cluster.
    sources: Vec<Mirror>,
}

impl End {
    async fn find(client: &Client, path: &[u8], may_create: bool) -> Result<End> {
        let all = record::list(client).await?.all.into_iter();
        let (targets, sources) = all.partition(|mirror| mirror.target.is_some());
        // An ordinary user's listings omit entries. With this identity, they fail instead.
        let client = client.act_as(superuser(Uid(0), Gid(0)));
        let dir = match client.directory(path).await {
            Err(error) if error.code == Code::NotPermitted => {
                return refuse(format!(
                    "'{}' is not an admin: a mirror needs an admin's client file",
                    client.file().user
                ));
            }
            Err(error) if error.code == Code::NotFound && may_create => {
                client.mkdir(path, 0o700).await?.inode
            }
            dir => dir?,
        };
        let site = Site {
            cluster: client.file().cluster,
            dir,
            path: path.to_vec(),
        };
        Ok(End {
            client,
            site,
            snapshots: Vec::new(),
            targets,
            sources,
        })
    }

    fn is_source(&self, id: u64) -> bool {
        self.sources.iter().any(|mirror| mirror.id() == id)
    }

    async fn is_within(&self, inode: InodeId, dir: InodeId) -> Result<bool> {
        match self.client.is_within(inode, dir).await {
            Err(error) if error.code == Code::Stale => Ok(false),
            found => found,
        }
    }
}

/// The part of a target's record that changes with the snapshots.
fn progress(mirror: &Mirror) -> Option<(Option<Nanos>, Option<&Round>)> {
    Some((mirror.synced, mirror.target.as_ref()?.round.as_ref()))
}

/// Both ends of a mirror.
pub(super) struct Ends {
    pub id: u64,
    pub source: End,
    pub target: End,
    incarnation: u16,
}

impl Ends {
    /// Finds both directories, and creates a missing target.
    pub async fn find(source: &Client, target: &Client, settings: &Settings) -> Result<Ends> {
        if source.has_cluster_of(target) {
            return refuse(
                "the source and the target are in the same cluster: give the other cluster's client file with --from",
            );
        }
        let incarnation = source.update_map().await?.epoch.incarnation();
        let found = End::find(source, &settings.source, false).await;
        let mut source = found.map_err(|error| error.context("the source"))?;
        for other in &source.targets {
            if source.is_within(source.site.dir, other.here.dir).await? {
                return refuse(format!(
                    "the source is in the mirror {}: promote that first",
                    shown(&other.here.path)
                ));
            }
        }
        let found = End::find(target, &settings.target, true).await;
        let mut target = found.map_err(|error| error.context("the target"))?;
        let id = source.site.mirror_id(&target.site);
        let dir = target.site.dir;
        for other in &target.targets {
            let Mirror { here, peer, .. } = other;
            if other.id() != id
                && (target.is_within(dir, here.dir).await?
                    || target.is_within(here.dir, dir).await?)
            {
                return refuse(format!(
                    "{} is the mirror of {} (inode {}) in cluster {}, but the source is inode {} in cluster {}: check \
                     --from and both paths",
                    shown(&here.path),
                    shown(&peer.path),
                    peer.dir,
                    peer.cluster,
                    source.site.dir,
                    source.site.cluster
                ));
            }
        }
        for end in [&mut source, &mut target] {
            end.snapshots = complete_snapshots(&end.client, end.site.dir, id).await?;
        }
        Ok(Ends {
            id,
            source,
            target,
            incarnation,
        })
    }

    /// The newest snapshot that both have, in the source and in the target.
    pub fn common(&self) -> Option<(&Snapshot, &Snapshot)> {
        let mut newest_first = self.target.snapshots.iter().rev();
        newest_first.find_map(|ours| Some((named(&self.source.snapshots, &ours.name)?, ours)))
    }

    /// Whether one directory was once the mirror of the other. After a restore, they may share no snapshot.
    fn has_history(&self) -> bool {
        let mut ends = [&self.source, &self.target].into_iter();
        ends.any(|end| !end.snapshots.is_empty() || end.is_source(self.id))
    }

    /// Whether the target was the source last. It has no trace of that if it was restored to before the first round.
    fn is_failback(&self) -> bool {
        let Ends {
            id, source, target, ..
        } = self;
        target.is_source(*id)
            || target.snapshots.is_empty() && !source.snapshots.is_empty() && !source.is_source(*id)
    }

    /// Fails if the source was restored since it was found.
    pub async fn check_incarnation(&self) -> Result<()> {
        if self.source.client.update_map().await?.epoch.incarnation() == self.incarnation {
            Ok(())
        } else {
            refuse(format!(
                "the source was restored during the round: {RESYNC}"
            ))
        }
    }

    /// Why following the source could discard data that only the target has.
    fn divergence(&self, state: &Target) -> Option<String> {
        if state.incarnation != self.incarnation {
            return Some(
                "the source cluster was restored, and may be older than the mirror".into(),
            );
        }
        let newest = &self.target.snapshots.last()?.name;
        let is_in_source = |name: &[u8]| named(&self.source.snapshots, name).is_some();
        let has_base = |(at, _)| {
            self.source
                .snapshots
                .iter()
                .any(|snapshot| snapshot.at == at)
        };
        let can_resume = state.round.as_ref().is_some_and(|round| {
            is_in_source(round.name.as_bytes()) && round.base.is_none_or(has_base)
        });
        (!is_in_source(newest) && !can_resume)
            .then(|| format!("the source no longer has the snapshot {}", shown(newest)))
    }

    /// The state with which a round starts.
    fn admit(&self, state: Option<Target>, is_empty: bool, resync: bool) -> Result<Target> {
        let path = shown(&self.target.site.path);
        let new = Target {
            has_own_changes: true,
            ..Target::default()
        };
        match state {
            Some(state) if state.is_promoting => refuse(format!(
                "{path} is being promoted: finish that with 'quarry mirror promote'"
            )),
            Some(state) if resync => Ok(Target {
                round: None,
                ..state
            }),
            Some(state) => match self.divergence(&state) {
                Some(cause) => refuse(format!(
                    "{cause}: 'quarry mirror promote {path}' keeps the mirror's state; {RESYNC}"
                )),
                None => Ok(state),
            },
            None if self.has_history() && resync => Ok(new),
            None if self.common().is_some() || self.has_history() && !is_empty => refuse(format!(
                "{path} was promoted or was the source, so it may have changes of its own: {RESYNC}"
            )),
            None if is_empty => Ok(new),
            None => refuse(format!(
                "{path} is not empty, and was never mirrored to or from the source: choose a new or empty directory"
            )),
        }
    }

    /// Fences all earlier writers, including the requests that a failed round of this `runner` has left in flight. A
    /// runner that `has_run` does not take the mirror back from another one. Fails with `Changed` if a round has
    /// begun or ended since the snapshots were listed.
    pub async fn claim(
        &self,
        settings: &Settings,
        runner: u64,
        has_run: bool,
    ) -> Result<(Writer, Target)> {
        let End {
            client,
            site,
            snapshots,
            targets,
            ..
        } = &self.target;
        let resync = settings.resync && !has_run;
        let listed = targets.iter().find(|mirror| mirror.id() == self.id);
        let known = listed.and_then(|mirror| mirror.target.as_ref());
        if let (true, Some(state), Some(newest)) = (resync, known, snapshots.last())
            && self.divergence(state).is_some()
        {
            client
                .change_snapshot(newest, SnapshotChange::Hold(LOST_HOLD.into()))
                .await?;
        }
        if resync && known.is_none() && self.is_failback() {
            Box::pin(failback::save_settings(client, self.id, site.dir)).await?;
        }
        let is_empty = client.stat_inode(site.dir).await?.size == 0;
        let writer = Writer::new(client, self.id, site.dir);
        let claim = |old: Option<Mirror>, now| {
            let mut record = settings.record(
                old.filter(|old| old.target.is_some()),
                site,
                &self.source.site,
                now,
            );
            if has_run
                && record
                    .target
                    .as_ref()
                    .is_none_or(|state| state.runner != runner)
            {
                return refuse(TAKEN_OVER);
            }
            if listed.and_then(progress) != progress(&record) {
                return Err(Error::new(
                    Code::Changed,
                    "another process is running this mirror",
                ));
            }
            let state = self.admit(record.target, is_empty, resync)?;
            record.target = Some(Target {
                token: writer.token,
                runner,
                incarnation: self.incarnation,
                ..state
            });
            Ok(Some(record))
        };
        let (_, state) = writer.check(record::update(client, self.id, claim).await?)?;
        Ok((writer, state))
    }
}
