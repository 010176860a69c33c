//! A backup repository: the objects in a store, and the keys that decrypt them.
//!
//! ```text
//! repository.toml, repository-copy.toml    format, id and encrypted secret
//! packs/HASH                               blobs: parts of files and directories
//! trees/HASH                               in object stores: copies of the packs that hold directories
//! index/ID-X                               the blobs in each pack; losing an index costs time but no data
//! damaged/HASH                             blobs of a pack that were found to be damaged
//! backups/ID                               manifests, written last; an empty one fences the run ID
//! cache/REPOSITORY                         copies of the manifests; losing it costs time but no data
//! running/ID                               announcements of active runs
//! garbage/ID                               backups and packs pending deletion
//! drills/HASH                              the last restore drill of one directory
//! ```

pub mod blobs;
pub mod catalogue;
pub mod chunker;
#[doc(hidden)]
pub mod damage;
pub mod drills;
pub mod gc;
pub(crate) mod listing;
pub(crate) mod lookup;
#[doc(hidden)]
pub mod password;
pub mod reachability;
pub mod run;
#[doc(hidden)]
pub mod series;
pub mod stream;
pub(crate) mod temporary;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod tree_copies;
pub mod writer;

use crate::format::configuration::Configuration;
use crate::format::ids::{BackupId, is_hex};
use crate::format::keys::Keys;
use crate::format::manifest::Manifest;
use crate::format::record;
use crate::format::running::{GARBAGE_VERSION, Garbage};
use crate::store::{Object, Store};
use bytes::Bytes;
use listing::Listing;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ClusterId, InodeId};
use quarry_common::time::Nanos;
use serde::{Serialize, de::DeserializeOwned};
use std::sync::Arc;
use tokio::task::JoinSet;

#[allow(deprecated)]
pub use crate::deprecated::{Listed, collect, cutter, reach};

/// Names of the two copies of the configuration.
pub const CONFIGURATIONS: [&str; 2] = ["repository.toml", "repository-copy.toml"];

/// Folder of the packs.
pub const PACKS: &str = "packs";

/// Folder of the copies of tree packs, in stores that can archive `packs/`.
pub const TREES: &str = "trees";

/// Folder of the index objects.
pub const INDEX: &str = "index";

/// Folder of the records of damaged blobs.
pub const DAMAGED: &str = "damaged";

/// Folder of the manifests.
pub const BACKUPS: &str = "backups";

/// Folder of the manifest cache.
pub(crate) const CACHE: &str = "cache";

/// Folder of the announcements of active runs.
pub const RUNNING: &str = "running";

/// Folder of the garbage lists.
pub const GARBAGE: &str = "garbage";

/// Folder of the records of restore drills.
pub const DRILLS: &str = "drills";

/// Number of small objects that are read concurrently.
pub const AT_ONCE: usize = 16;

/// A repository.
pub struct Repository {
    /// The store that holds the repository.
    pub store: Arc<dyn Store>,
    /// The repository's keys.
    pub keys: Keys,
    /// The repository's unique id.
    pub id: String,
}

/// A backup in a listing, whose manifest may be unreadable.
pub struct ListedBackup {
    /// The backup's id.
    pub id: BackupId,
    /// The backup's manifest, or the error from reading it.
    pub manifest: Result<Manifest>,
}

impl Repository {
    /// Creates a repository, encrypted if there is a password.
    ///
    /// # Errors
    /// `Exists` if the store already has one; store errors.
    pub async fn init(store: Arc<dyn Store>, password: Option<&[u8]>) -> Result<Repository> {
        let exists = || {
            let text = "a repository already exists here and was left unchanged";
            Error::new(Code::Exists, text)
        };
        let (configuration, keys) = Configuration::new(password)?;
        let text = Bytes::from(configuration.to_text());
        let [first, copy] = CONFIGURATIONS;
        // A repository that has lost one copy of its configuration still exists.
        match store.get(copy, None).await {
            Ok(_) => return Err(exists()),
            Err(error) if error.code == Code::NotFound => {}
            Err(error) => return Err(error),
        }
        match store.create(first, text.clone()).await {
            // This request may have created it, if the first response was lost.
            Err(error) if error.code == Code::Exists => {
                if store.get(first, None).await? != text {
                    return Err(exists());
                }
            }
            made => made?,
        }
        store.put(copy, vec![text]).await?;
        Ok(Repository {
            store,
            keys,
            id: configuration.id,
        })
    }

    /// Opens a repository; the password is only asked for if it needs one.
    ///
    /// # Errors
    /// `NotFound` if there is none, `AccessDenied` for a wrong password, `ChecksumMismatch`; errors of the store and of
    /// `password`.
    pub async fn open(
        store: Arc<dyn Store>,
        password: impl FnOnce() -> Result<Vec<u8>>,
    ) -> Result<Repository> {
        let (configuration, damage) = read_configuration(&*store).await?;
        if let Some(error) = damage {
            tracing::warn!("{error}; using the intact copy");
        }
        let keys = if configuration.is_encrypted() {
            configuration.unlock(&password()?)?
        } else {
            Keys::none()
        };
        let id = configuration.id;
        Ok(Repository { store, keys, id })
    }

    /// Stores a record.
    pub(crate) async fn write<T: Serialize>(
        &self,
        name: &str,
        version: u8,
        value: &T,
    ) -> Result<()> {
        let bytes = record::write(&self.keys, name, version, value)?;
        self.store.put(name, vec![bytes.into()]).await
    }

    /// Reads a record.
    pub(crate) async fn read<T: DeserializeOwned>(&self, name: &str, version: u8) -> Result<T> {
        let bytes = self.store.get(name, None).await?;
        record::read(&self.keys, name, version, &bytes).map_err(|error| error.context(name))
    }

    /// Lists the index objects. The folder may also hold another program's files, which are never deleted.
    pub(crate) async fn index_objects(&self) -> Result<Vec<Object>> {
        let mut objects = self.store.list(INDEX).await?;
        objects.retain(|object| {
            let (run, suffix) = object.name.rsplit_once('-').unwrap_or_default();
            BackupId::parse(run).is_some() && is_hex(suffix, 8)
        });
        Ok(objects)
    }

    /// Lists the backups that are not forgotten.
    pub(crate) async fn listing(self: &Arc<Self>) -> Result<Listing> {
        Listing::load(self, &self.garbage().await?).await
    }

    /// The ids of all backups, in start order.
    ///
    /// # Errors
    /// Store errors.
    pub async fn ids(self: &Arc<Self>) -> Result<Vec<BackupId>> {
        Ok(self.listing().await?.ids())
    }

    /// All backups, in start order. A damaged one is listed with its error.
    ///
    /// # Errors
    /// Store errors.
    pub async fn backups(self: &Arc<Self>) -> Result<Vec<ListedBackup>> {
        self.listing().await?.read().await
    }

    /// Reads a manifest.
    ///
    /// # Errors
    /// `NotFound`, `ChecksumMismatch`; store errors.
    pub async fn manifest(&self, id: &BackupId) -> Result<Manifest> {
        let name = format!("{BACKUPS}/{id}");
        let bytes = self.store.get(&name, None).await?;
        if bytes.is_empty() {
            return Err(Error::new(Code::ChecksumMismatch, "is empty").context(&name));
        }
        Manifest::read(&self.keys, &name, &bytes).map_err(|error| error.context(&name))
    }

    /// The backup of a directory's latest snapshot, among those that are readable and not forgotten.
    ///
    /// # Errors
    /// Store errors.
    pub async fn newest(
        self: &Arc<Self>,
        cluster: ClusterId,
        directory: InodeId,
    ) -> Result<Option<(BackupId, Manifest)>> {
        let all = series::readable(&self.backups().await?).into_iter();
        let mut of_cluster = all.filter(|(_, manifest)| manifest.cluster == cluster);
        Ok(of_cluster.rfind(|(_, manifest)| manifest.root.inode == directory))
    }

    /// Forgets backups. They are no longer listed, and [`gc`] deletes them and their unshared data once no run builds
    /// on them.
    ///
    /// # Errors
    /// Store errors.
    pub async fn forget(&self, backups: Vec<BackupId>) -> Result<()> {
        let name = format!("{GARBAGE}/{}", BackupId::new(Nanos::now()));
        let garbage = Garbage {
            backups,
            packs: Vec::new(),
        };
        self.write(&name, GARBAGE_VERSION, &garbage).await
    }
}

/// Reads the first intact copy of the configuration. If that is the second, also returns the error of the first.
async fn read_configuration(store: &dyn Store) -> Result<(Configuration, Option<Error>)> {
    let mut first = None;
    for name in CONFIGURATIONS {
        let read = match store.get(name, None).await {
            Ok(bytes) => Configuration::parse(&bytes).map_err(|error| error.context(name)),
            Err(error) => Err(error),
        };
        match read {
            Ok(configuration) => return Ok((configuration, first)),
            // The copy may be good.
            Err(error) if error.code == Code::NotFound || is_damage(&error) => {
                first.get_or_insert(error);
            }
            Err(error) => return Err(error),
        }
    }
    Err(match first {
        Some(error) if error.code != Code::NotFound => error,
        _ => {
            let text = "no repository found: create one with 'quarry backup init', unless its file system is not mounted";
            Error::new(Code::NotFound, text)
        }
    })
}

/// Whether a read failed because the object is damaged, rather than temporarily unavailable.
pub fn is_damage(error: &Error) -> bool {
    matches!(
        error.code,
        Code::ChecksumMismatch | Code::Malformed | Code::Io
    )
}

/// Whether a read failed because the object is in an archive class, from which it must be restored first.
pub fn is_archived(error: &Error) -> bool {
    error.code == Code::NotYet
}

/// Whether a read failed because the object is damaged or archived, so that repeating it does not help.
pub fn is_unreadable(error: &Error) -> bool {
    is_damage(error) || is_archived(error)
}

/// Whether the store refused to delete or replace an object, as a retention lock makes it do.
pub fn is_retained(error: &Error) -> bool {
    error.code == Code::Locked
}

/// Whether a write failed because the store is full.
pub fn is_full(error: &Error) -> bool {
    matches!(error.code, Code::DiskFull | Code::ClusterFull) || error.code.is_quota()
}

/// Runs `work` on each item, at most `at_once` concurrently. The results are in no particular order.
///
/// # Errors
/// The first error. The remaining work is cancelled.
pub async fn each<T, R, F>(
    things: impl IntoIterator<Item = T>,
    at_once: usize,
    work: impl Fn(T) -> F,
) -> Result<Vec<R>>
where
    R: Send + 'static,
    F: Future<Output = Result<R>> + Send + 'static,
{
    let mut running = JoinSet::new();
    let mut done = Vec::new();
    let mut things = things.into_iter();
    loop {
        while running.len() < at_once
            && let Some(thing) = things.next()
        {
            running.spawn(work(thing));
        }
        match running.join_next().await {
            Some(result) => done.push(result.map_err(failed_task)??),
            None => return Ok(done),
        }
    }
}

/// The error for a task that panicked or was cancelled.
pub fn failed_task(error: tokio::task::JoinError) -> Error {
    Error::bug("a backup task failed").with_source(error)
}
