//! Snapshot schedules.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::meta::{expect_reply, unexpected};
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::retention::Retention;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::backups::{BackupStatus, Gap};
use quarry_common::wire::meta::{
    AdminOp, Op, OpReply, Plan, Read, ReadReply, Schedule, ScheduleChange,
};

impl Client {
    /// Adds a schedule on which the cluster takes snapshots of the directory at `path`.
    ///
    /// # Errors
    /// `Invalid` if the plan is invalid; `NotPermitted` unless the caller owns the directory; `NotSupported` for
    /// `last=N` or a time zone before an upgrade from release 0.1.0 is finalized, and for patterns below feature level 4.
    pub async fn add_schedule(&self, path: &[u8], mut plan: Plan) -> Result<Schedule> {
        let dir = self.stat(path).await?.inode;
        // Metaservers of the first release read only the printed form of a rule.
        for rule in std::iter::once(&mut plan.keep).chain(&mut plan.keep_backups) {
            *rule = rule.parse::<Retention>()?.to_string();
        }
        // The leader of an earlier release would take the patterns for a part of the target.
        if !plan.backup_patterns().is_empty() {
            let level = match self.servers().await {
                Err(error) if error.code == Code::NotSupported => FeatureLevel::V1,
                servers => servers?.level,
            };
            plan.check_level(level)?;
        }
        let at_first_level = plan.check_level(FeatureLevel::V1);
        match self.mutate(Op::AddSchedule { dir, plan }).await {
            Ok(OpReply::Schedule(schedule)) => Ok(schedule),
            Ok(_) => Err(unexpected("a schedule")),
            Err(error) => Err(match at_first_level {
                // Such a leader calls a newer rule invalid.
                Err(cause) if error.code == Code::Invalid && self.has_old_leader().await => cause,
                _ => error,
            }
            .context(shown(path))),
        }
    }

    /// Replaces the plan of a schedule, except for its backup target. With an unchanged plan, the cluster stops expecting
    /// backups of the directory's former paths.
    ///
    /// # Errors
    /// As [`Client::add_schedule`]; `NotSupported` below feature level 5.
    pub async fn set_schedule(&self, schedule: &Schedule, plan: Plan) -> Result<Schedule> {
        let op = Op::SetSchedule {
            dir: schedule.dir,
            number: schedule.number,
            plan: Box::new(plan),
        };
        expect_reply!(self.mutate(op).await?, OpReply::Schedule(changed) => changed, "a schedule")
    }

    /// Returns the state of the scheduled backups.
    #[doc(hidden)]
    pub async fn backup_status(&self) -> Result<BackupStatus> {
        expect_reply!(self.admin(AdminOp::Backups).await?, AdminReply::Backups(status) => status, "the state of backups")
    }

    /// Removes the schedule behind a gap, even if its directory is gone.
    #[doc(hidden)]
    pub async fn remove_schedule_of(&self, gap: &Gap) -> Result<()> {
        let (dir, number) = gap.schedule;
        let change = ScheduleChange::Remove;
        self.mutate(Op::ChangeSchedule {
            dir,
            number,
            change,
        })
        .await
        .map(drop)
    }

    /// Whether the leader runs the first release, which cannot list the servers.
    async fn has_old_leader(&self) -> bool {
        let servers = self.servers().await;
        servers.is_err_and(|error| error.code == Code::NotSupported)
    }

    /// Returns the schedules of the directory at `path`, each with its directory's path. With `None`, returns all
    /// schedules in the cluster, which requires an administrator.
    ///
    /// # Errors
    /// `NotFound`, `AccessDenied`, `NotPermitted`.
    pub async fn schedules(&self, path: Option<&[u8]>) -> Result<Vec<(Vec<u8>, Schedule)>> {
        let dir = match path {
            Some(path) => Some(self.stat(path).await?.inode),
            None => None,
        };
        let reply = self.read(Read::Schedules { dir }).await?;
        let all = expect_reply!(reply, ReadReply::Schedules(all) => all, "schedules")?;
        let mut found = Vec::with_capacity(all.len());
        for schedule in all {
            let path = match path {
                Some(path) => path.to_vec(),
                None => self.path(schedule.dir).await?,
            };
            found.push((path, schedule));
        }
        Ok(found)
    }

    /// Returns the path of a directory, or a placeholder with its inode number if it was removed.
    async fn path(&self, dir: InodeId) -> Result<Vec<u8>> {
        let found = self.paths(InodeId::ROOT, &[dir]).await?.pop();
        Ok(match found {
            Some(Ok(path)) => [b"/", &path[..]].concat(),
            _ => format!("(removed: {dir})").into_bytes(),
        })
    }

    /// Changes or removes a schedule.
    ///
    /// # Errors
    /// `NotFound`; `NotPermitted` unless the caller owns the directory. Only an admin may pause, resume or remove a
    /// schedule that makes backups.
    pub async fn change_schedule(&self, schedule: &Schedule, change: ScheduleChange) -> Result<()> {
        let op = Op::ChangeSchedule {
            dir: schedule.dir,
            number: schedule.number,
            change,
        };
        self.mutate(op).await.map(drop)
    }
}
