//! Reads and sets all settings of directories together, for copies, restores and backups.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::{Code, Kind, Result};
use quarry_common::ids::InodeId;
use quarry_common::limits::PAGE_ENTRIES_MAX;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::convert::{ConvertOp, DirectoryPolicy};
use quarry_common::wire::meta::quota::{LimitChange, Quota, QuotaChange};
use quarry_common::wire::meta::settings::{DirectorySettings, SETTINGS_PER_READ_MAX};
use quarry_common::wire::meta::{AdminOp, Op, OpReply, Plan, Read, ReadReply, ScheduleChange};
use std::collections::{BTreeMap, HashMap, HashSet};

type ByDirectory = BTreeMap<InodeId, DirectorySettings>;

impl Client {
    /// Returns the settings of those of `dirs` that have any. In a snapshot view, redundancy policies and schedules are
    /// the current ones, because they have no history. Metaservers before release 0.3.0 report nothing.
    pub(crate) async fn settings_of(&self, mut dirs: Vec<InodeId>) -> Result<ByDirectory> {
        let mut found = ByDirectory::new();
        dirs.sort_unstable();
        let by_shard = dirs.chunk_by(|one, other| one.shard() == other.shard());
        let batches = by_shard.flat_map(|some| some.chunks(SETTINGS_PER_READ_MAX));
        let batches: Vec<Vec<InodeId>> = batches.map(<[InodeId]>::to_vec).collect();
        for dirs in batches {
            let view = self.view();
            let reply = match self.read(Read::Settings { view, dirs }).await {
                Err(error) if error.code == Code::NotSupported => continue,
                reply => reply?,
            };
            found.extend(expect_reply!(reply, ReadReply::Settings(some) => some, "settings")?);
        }
        for DirectoryPolicy { dir, policy } in self.redundancies().await? {
            if dirs.binary_search(&dir).is_ok() {
                found.entry(dir).or_default().redundancy = Some(policy);
            }
        }
        Ok(found)
    }

    async fn redundancies(&self) -> Result<Vec<DirectoryPolicy>> {
        let reply = match self.live().read(Read::Redundancies).await {
            Err(error) if error.code == Code::NotSupported => return Ok(Vec::new()),
            reply => reply?,
        };
        expect_reply!(reply, ReadReply::Redundancies(all) => all, "redundancy policies")
    }

    /// Returns the directories of a live tree that have snapshots or settings other than extended attributes, and their
    /// ancestors up to `top`. The value says whether there are snapshots in or below the directory.
    pub(crate) async fn irreplaceable(&self, top: InodeId) -> Result<HashMap<InodeId, bool>> {
        let settled = self.settled(top).await?;
        let policies = self.redundancies().await?;
        let with_policy = policies.iter().map(|one| one.dir).collect();
        let mut all = self.with_ancestors(top, with_policy).await?;
        all.extend(settled.iter().map(|one| one.dir));
        let with_snapshots = settled
            .iter()
            .filter(|one| one.snapshots)
            .map(|one| one.dir)
            .collect();
        let held = self.with_ancestors(top, with_snapshots).await?;
        Ok(all.iter().map(|dir| (*dir, held.contains(dir))).collect())
    }

    /// Returns those of `dirs` that are in the tree of `top`, and their ancestors up to `top`.
    pub(crate) async fn with_ancestors(
        &self,
        top: InodeId,
        mut dirs: Vec<InodeId>,
    ) -> Result<HashSet<InodeId>> {
        let mut children: HashMap<InodeId, Vec<InodeId>> = HashMap::new();
        let mut seen: HashSet<InodeId> = dirs.iter().copied().collect();
        while !dirs.is_empty() {
            let some = dirs.split_off(dirs.len().saturating_sub(PAGE_ENTRIES_MAX));
            for attr in self.stat_inodes(&some).await? {
                let attr = match attr {
                    Err(error) if error.code == Code::Stale => continue,
                    Ok(attr) if attr.inode == top => continue,
                    attr => attr?,
                };
                children.entry(attr.parent).or_default().push(attr.inode);
                if seen.insert(attr.parent) {
                    dirs.push(attr.parent);
                }
            }
        }
        let mut inside = HashSet::new();
        let mut waiting = Vec::from_iter(seen.take(&top));
        while let Some(dir) = waiting.pop() {
            inside.insert(dir);
            waiting.extend(children.remove(&dir).unwrap_or_default());
        }
        Ok(inside)
    }

    /// Returns the settings in a live tree without walking it. A directory whose only settings are extended attributes
    /// may be missing.
    ///
    /// # Errors
    /// `AccessDenied` for `top`; `TooBig` if more than 100,000 directories have settings or lead to one that has.
    #[doc(hidden)]
    #[inline(never)]
    pub fn settings_below(&self, top: InodeId) -> BoxFuture<'_, Result<ByDirectory>> {
        Box::pin(async move {
            let dirs = self.irreplaceable(top).await?.into_keys().collect();
            self.settings_of(dirs).await
        })
    }

    /// Gives a directory those of `settings` for which it has no value yet. Returns a warning for each that is refused.
    ///
    /// # Errors
    /// Cluster errors.
    #[doc(hidden)]
    #[inline(never)]
    pub fn add_settings(
        &self,
        dir: InodeId,
        settings: DirectorySettings,
    ) -> BoxFuture<'_, Result<Vec<String>>> {
        Box::pin(async move {
            let DirectorySettings {
                quota,
                undelete,
                redundancy,
                schedules,
                // The caller sets it with the other extended attributes.
                spreads: _,
            } = settings;
            let present = self
                .settings_of(vec![dir])
                .await?
                .remove(&dir)
                .unwrap_or_default();
            let mut warnings = Vec::new();
            let mut note = |name: &str, set: Result<()>| match set {
                Err(error) if matches!(error.kind(), Kind::Posix(_)) => {
                    warnings.push(format!("lacks its {name}: {}", error.text));
                    Ok(())
                }
                set => set,
            };
            if quota != Quota::NONE && present.quota == Quota::NONE {
                let change = QuotaChange {
                    bytes: quota.bytes.map_or(LimitChange::Keep, LimitChange::Set),
                    files: quota.files.map_or(LimitChange::Keep, LimitChange::Set),
                };
                let set = self.mutate(Op::SetQuota { dir, change }).await;
                note("quota", set.map(drop))?;
            }
            if let (seconds @ Some(_), None) = (undelete, present.undelete) {
                let set = self.mutate(Op::SetUndelete { dir, seconds }).await;
                note("undelete period", set.map(drop))?;
            }
            if let (policy @ Some(_), None) = (redundancy, present.redundancy) {
                let op = AdminOp::Convert(ConvertOp::SetPolicy { dir, policy });
                note("redundancy policy", self.admin(op).await.map(drop))?;
            }
            for (plan, paused) in schedules {
                if present.schedules.iter().all(|(other, _)| *other != plan) {
                    note("snapshot schedule", self.add_plan(dir, plan, paused).await)?;
                }
            }
            Ok(warnings)
        })
    }

    /// Changes the settings of a directory from `present` to `wanted`, with warnings as in [`Client::add_settings`].
    pub(crate) async fn replace_settings(
        &self,
        dir: InodeId,
        present: &DirectorySettings,
        wanted: DirectorySettings,
    ) -> Result<Vec<String>> {
        let DirectorySettings {
            quota,
            undelete,
            redundancy,
            schedules,
            spreads: _,
        } = &wanted;
        if *quota != present.quota {
            let change = QuotaChange {
                bytes: LimitChange::Remove,
                files: LimitChange::Remove,
            };
            self.mutate(Op::SetQuota { dir, change }).await?;
        }
        if *undelete != present.undelete {
            self.mutate(Op::SetUndelete {
                dir,
                seconds: *undelete,
            })
            .await?;
        }
        if present.redundancy.is_some() && *redundancy != present.redundancy {
            self.admin(AdminOp::Convert(ConvertOp::SetPolicy { dir, policy: None }))
                .await?;
        }
        let reply = self.read(Read::Schedules { dir: Some(dir) }).await?;
        for schedule in expect_reply!(reply, ReadReply::Schedules(all) => all, "schedules")? {
            let change = match schedules.iter().find(|(plan, _)| *plan == schedule.plan) {
                Some((_, paused)) if *paused == schedule.paused => continue,
                Some((_, paused)) => ScheduleChange::Pause(*paused),
                None => ScheduleChange::Remove,
            };
            self.mutate(Op::ChangeSchedule {
                dir,
                number: schedule.number,
                change,
            })
            .await?;
        }
        self.add_settings(dir, wanted).await
    }

    async fn add_plan(&self, dir: InodeId, plan: Plan, paused: bool) -> Result<()> {
        let reply = self.mutate(Op::AddSchedule { dir, plan }).await?;
        let number = expect_reply!(reply, OpReply::Schedule(added) => added.number, "a schedule")?;
        if paused {
            let change = ScheduleChange::Pause(true);
            self.mutate(Op::ChangeSchedule {
                dir,
                number,
                change,
            })
            .await?;
        }
        Ok(())
    }
}
