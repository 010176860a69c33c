//! Runs (backups and prunes in progress). A run announces itself before it depends on existing packs; [`super::gc`]
//! describes the protocol.

use super::{AT_ONCE, BACKUPS, GARBAGE, RUNNING, Repository, each, is_damage, is_retained};
use crate::format::ids::{BackupId, PackId};
use crate::format::manifest::{MANIFEST_VERSION, Manifest};
use crate::format::record;
use crate::format::running::{GARBAGE_VERSION, Garbage, RUNNING_VERSION, Running, Task};
use crate::process;
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};
use quarry_common::task;
use quarry_common::time::Nanos;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

#[allow(deprecated)]
pub use crate::deprecated::{List, Other};

/// Interval at which a run renews its announcement.
const RENEW_EVERY: Duration = Duration::from_secs(3_600);

/// A run that has not renewed its announcement for this long is presumed dead.
const LEASE: Duration = Duration::from_secs(24 * 3_600);

const _: () = assert!(RENEW_EVERY.as_secs() * 8 < LEASE.as_secs());

/// How long a finished run waits to withdraw its announcement. The store may be unreachable, and the result must still
/// be reported.
const END_MAX: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });

/// A stored garbage list.
pub struct GarbageList {
    /// The list's name in its folder.
    pub name: String,
    /// When it was written, by the clock of the store.
    pub written: Nanos,
    /// The list's contents. `None` if it is damaged, in which case it deletes nothing.
    garbage: Option<Garbage>,
}

impl GarbageList {
    /// The backups pending deletion.
    pub fn backups(&self) -> &[BackupId] {
        self.garbage
            .as_ref()
            .map_or(&[][..], |garbage| &garbage.backups[..])
    }

    /// The packs pending deletion.
    pub fn packs(&self) -> &[PackId] {
        self.garbage
            .as_ref()
            .map_or(&[][..], |garbage| &garbage.packs[..])
    }
}

/// Another run that is active on the repository.
pub struct ActiveRun {
    /// The run's name, which is a backup id.
    pub name: String,
    /// When it began, by the clock of the store.
    pub since: Nanos,
    /// The garbage lists that it has read.
    pub read: Vec<String>,
}

/// An announced backup or prune in progress.
pub struct Run {
    /// The repository.
    pub repository: Arc<Repository>,
    /// The run's id, which is also the id of the backup that it makes.
    pub id: BackupId,
    /// When it began, by the clock of the store.
    pub since: Nanos,
    /// The garbage lists that existed when it began.
    pub lists: Vec<GarbageList>,
    _renewing: AbortOnDropHandle<()>,
}

impl Run {
    /// Announces a run, then reads the garbage lists. Safety depends on this order.
    ///
    /// # Errors
    /// Store errors.
    pub async fn begin(repository: &Arc<Repository>, task: Task) -> Result<Run> {
        let id = BackupId::new(Nanos::now());
        let name = format!("{RUNNING}/{id}");
        let mut announcement = Running {
            task,
            since: None,
            read: Vec::new(),
            process: process::this(),
        };
        repository
            .write(&name, RUNNING_VERSION, &announcement)
            .await?;
        match Run::announced(repository, &id, &mut announcement).await {
            Ok((since, lists)) => {
                let renewing = renew(repository.clone(), name, announcement);
                Ok(Run {
                    repository: repository.clone(),
                    id,
                    since,
                    lists,
                    _renewing: AbortOnDropHandle::new(task::spawn(renewing)),
                })
            }
            Err(error) => {
                withdraw(repository, name).await;
                Err(error)
            }
        }
    }

    async fn announced(
        repository: &Arc<Repository>,
        id: &BackupId,
        announcement: &mut Running,
    ) -> Result<(Nanos, Vec<GarbageList>)> {
        let here = repository.store.list(RUNNING).await?;
        let own = here.iter().find(|object| object.name == id.as_str());
        let since = own.map(|object| object.modified).ok_or_else(|| {
            let text = "cannot use this store: it does not list an object that was just written";
            Error::new(Code::NotSupported, text)
        })?;
        let lists = repository.garbage().await?;
        announcement.since = Some(since);
        let read = lists.iter().filter(|list| list.garbage.is_some());
        announcement.read = read.map(|list| list.name.clone()).collect();
        let name = format!("{RUNNING}/{id}");
        match repository.write(&name, RUNNING_VERSION, announcement).await {
            // The first announcement stays. It names no list, so prunes delete nothing until this run has ended.
            Err(error) if is_retained(&error) => tracing::info!("{error}"),
            written => written?,
        }
        Ok((since, lists))
    }

    /// The packs pending deletion, on which this run must not depend.
    pub fn garbage(&self) -> HashSet<PackId> {
        let packs = self.lists.iter().flat_map(GarbageList::packs);
        packs.copied().collect()
    }

    /// Returns the other active runs. Fences dead runs, so that they can no longer commit a backup.
    ///
    /// # Errors
    /// Store errors.
    pub async fn others(&self) -> Result<Vec<ActiveRun>> {
        let repository = &self.repository;
        let mut others = Vec::new();
        for object in repository.store.list(RUNNING).await? {
            let Some(id) = BackupId::parse(&object.name).filter(|id| *id != self.id) else {
                continue;
            };
            let name = format!("{RUNNING}/{id}");
            let announcement: Running = match repository.read(&name, RUNNING_VERSION).await {
                Ok(announcement) => announcement,
                // The run has ended.
                Err(error) if error.code == Code::NotFound => continue,
                // A damaged announcement may belong to any run.
                Err(error) if is_damage(&error) => Running {
                    task: Task::Create,
                    since: None,
                    read: Vec::new(),
                    process: String::new(),
                },
                Err(error) => return Err(error),
            };
            let silent = self.since.since(object.modified);
            if silent <= LEASE && !process::is_gone(&announcement.process) {
                others.push(ActiveRun {
                    name: object.name,
                    since: announcement.since.unwrap_or(object.modified),
                    read: announcement.read,
                });
                continue;
            }
            if announcement.task == Task::Create {
                let backup = format!("{BACKUPS}/{id}");
                match repository.store.create(&backup, Bytes::new()).await {
                    // The run has already committed its backup.
                    Err(error) if error.code == Code::Exists => {}
                    ended => ended?,
                }
            }
            match repository.store.remove(&name).await {
                Err(error) if is_retained(&error) => tracing::info!("{error}"),
                removed => removed?,
            }
        }
        Ok(others)
    }

    /// Commits the backup atomically by writing its manifest. The backup is invisible until then.
    ///
    /// # Errors
    /// `SessionLost` if this run was fenced, so its packs may have been deleted.
    pub async fn commit(&self, manifest: &Manifest) -> Result<()> {
        let name = format!("{BACKUPS}/{}", self.id);
        let repository = &self.repository;
        let bytes = record::write(&repository.keys, &name, MANIFEST_VERSION, manifest)?;
        let created = repository.store.create(&name, bytes.clone().into()).await;
        match created {
            // The manifest may have been stored by a request whose response was lost.
            Err(error) if error.code == Code::Exists => {
                if repository.store.get(&name, None).await? == bytes {
                    Ok(())
                } else {
                    let text = "this backup was presumed dead after a day without a heartbeat: run it again, \
                         which reuses the data already stored";
                    Err(Error::new(Code::SessionLost, text))
                }
            }
            created => created,
        }
    }

    /// Ends the run, whether it succeeded or failed.
    pub async fn end(self) {
        drop(self._renewing);
        withdraw(&self.repository, format!("{RUNNING}/{}", self.id)).await;
    }
}

/// Removes an announcement. One that is left behind only delays garbage collection, by at most a day.
async fn withdraw(repository: &Arc<Repository>, name: String) {
    let repository = repository.clone();
    // The task continues after the timeout.
    let removing = task::spawn(async move {
        if let Err(error) = repository.store.remove(&name).await {
            tracing::info!("cannot remove {name}: {error}");
        }
    });
    if tokio::time::timeout(END_MAX, removing).await.is_err() {
        tracing::info!("the store is not responding: leaving this run's announcement in place");
    }
}

async fn renew(repository: Arc<Repository>, name: String, announcement: Running) {
    loop {
        tokio::time::sleep(RENEW_EVERY).await;
        if let Err(error) = repository
            .write(&name, RUNNING_VERSION, &announcement)
            .await
        {
            tracing::warn!("cannot renew {name}: {error}");
        }
    }
}

impl Repository {
    /// Reads all garbage lists.
    ///
    /// # Errors
    /// Store errors.
    pub async fn garbage(self: &Arc<Self>) -> Result<Vec<GarbageList>> {
        let mut objects = self.store.list(GARBAGE).await?;
        // A prune deletes a damaged list, so another program's file must not pass for one.
        objects.retain(|object| BackupId::parse(&object.name).is_some());
        let read = each(objects, AT_ONCE, |object| {
            let repository = self.clone();
            async move {
                let name = format!("{GARBAGE}/{}", object.name);
                let garbage = match repository.read(&name, GARBAGE_VERSION).await {
                    Ok(garbage) => Some(garbage),
                    // The objects in a list are deleted before the list.
                    Err(error) if error.code == Code::NotFound => return Ok(None),
                    // An I/O error may be temporary, and other runs may have read the list.
                    Err(error) if is_damage(&error) && error.code != Code::Io => {
                        tracing::warn!("{error}; ignoring this garbage list");
                        None
                    }
                    Err(error) => return Err(error),
                };
                Ok(Some(GarbageList {
                    name: object.name,
                    written: object.modified,
                    garbage,
                }))
            }
        });
        Ok(read.await?.into_iter().flatten().collect())
    }
}
