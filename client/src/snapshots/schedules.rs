//! Snapshot schedules.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::meta::unexpected;
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Op, OpReply, Plan, Read, ReadReply, Schedule, ScheduleChange};

impl Client {
    /// Adds a schedule on which the cluster takes snapshots of the directory at `path`.
    ///
    /// # Errors
    /// `Invalid` if the plan is invalid; `NotPermitted` unless the caller owns the directory.
    pub async fn add_schedule(&self, path: &[u8], plan: Plan) -> Result<Schedule> {
        let dir = self.stat(path).await?.inode;
        match self.mutate(Op::AddSchedule { dir, plan }).await {
            Ok(OpReply::Schedule(schedule)) => Ok(schedule),
            Ok(_) => Err(unexpected("a schedule")),
            Err(error) => Err(error.context(shown(path))),
        }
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
        let ReadReply::Schedules(all) = self.read(Read::Schedules { dir }).await? else {
            return Err(unexpected("schedules"));
        };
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
    /// `NotFound`; `NotPermitted` unless the caller owns the directory.
    pub async fn change_schedule(&self, schedule: &Schedule, change: ScheduleChange) -> Result<()> {
        let op = Op::ChangeSchedule {
            dir: schedule.dir,
            number: schedule.number,
            change,
        };
        self.mutate(op).await.map(drop)
    }
}
