//! Lists the backups of a repository, in a number of requests that does not grow with every backup.
//!
//! The store's listing of `backups/` decides which backups exist. One more object, the *manifest cache*, has copies of
//! their manifests. A copy is used only while its original has the same length and time, so a cache that is stale,
//! damaged or missing costs requests and nothing else. Every backup rewrites the cache after its commit.
//!
//! An empty manifest fences a dead run. If the cache names its backup, however, the manifest was once whole, and is damaged.

use super::run::GarbageList;
use super::{AT_ONCE, BACKUPS, CACHE, ListedBackup, Repository, each, is_damage};
use crate::format::ids::BackupId;
use crate::format::manifest::Manifest;
use crate::format::record;
use crate::store::Object;
use quarry_common::codec;
use quarry_common::error::{Code, Result};
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

/// The version of the cache and of its records.
const CACHE_VERSION: u8 = 1;

/// A record of the cache is closed at this length, and a longer manifest is not copied.
const RECORD_LEN_FULL: usize = 1 << 20;

/// A manifest, with the length and the time of its object.
#[derive(Clone, Serialize, Deserialize)]
struct CachedManifest {
    len: u64,
    modified: Nanos,
    manifest: Manifest,
}

/// A committed backup, with a copy of its manifest if that was intact.
type CacheEntry = (BackupId, Option<CachedManifest>);

/// The backups in a store.
pub(crate) struct Listing {
    repository: Arc<Repository>,
    objects: BTreeMap<BackupId, Object>,
    cached: BTreeMap<BackupId, Option<CachedManifest>>,
}

impl Listing {
    /// Lists the backups that none of the garbage lists has forgotten. The lists must have been read first, so that a
    /// backup which is forgotten and deleted in between is not listed either.
    #[inline(never)]
    pub(crate) fn load<'a>(
        repository: &'a Arc<Repository>,
        lists: &'a [GarbageList],
    ) -> BoxFuture<'a, Result<Listing>> {
        Box::pin(async move {
            let forgotten: HashSet<&BackupId> =
                lists.iter().flat_map(GarbageList::backups).collect();
            let listed = repository.store.list(BACKUPS).await?;
            let cached = match read_cache(repository).await {
                Err(error) if error.code == Code::Unreachable => return Err(error),
                read => read.unwrap_or_default(),
            };
            let mut objects = BTreeMap::new();
            for object in listed {
                if let Some(id) = BackupId::parse(&object.name)
                    && !forgotten.contains(&id)
                    && (object.len > 0 || cached.contains_key(&id))
                {
                    objects.insert(id, object);
                }
            }
            Ok(Listing {
                repository: repository.clone(),
                objects,
                cached,
            })
        })
    }

    /// The ids in start order.
    pub(crate) fn ids(&self) -> Vec<BackupId> {
        self.objects.keys().cloned().collect()
    }

    /// Makes [`Listing::read`] read every manifest from its own object.
    pub(crate) fn discard_copies(&mut self) {
        self.cached.clear();
    }

    /// Reads the manifests, in start order. A damaged one is listed with its error.
    #[inline(never)]
    pub(crate) fn read(&self) -> BoxFuture<'_, Result<Vec<ListedBackup>>> {
        Box::pin(async move {
            let mut listed = Vec::new();
            let mut uncached = Vec::new();
            for (id, object) in &self.objects {
                let id = id.clone();
                match self.cached.get(&id).and_then(Option::as_ref) {
                    Some(copy) if (copy.len, copy.modified) == (object.len, object.modified) => {
                        let manifest = Ok(copy.manifest.clone());
                        listed.push(ListedBackup { id, manifest });
                    }
                    _ => uncached.push(id),
                }
            }
            let read = each(uncached, AT_ONCE, |id| {
                let repository = self.repository.clone();
                async move {
                    match repository.manifest(&id).await {
                        // A prune has deleted it just now.
                        Err(error) if error.code == Code::NotFound => Ok(None),
                        Err(error) if !is_damage(&error) => Err(error),
                        manifest => Ok(Some(ListedBackup { id, manifest })),
                    }
                }
            });
            listed.extend(read.await?.into_iter().flatten());
            listed.sort_by(|one, other| one.id.cmp(&other.id));
            Ok(listed)
        })
    }

    /// Replaces the cache with `backups`, which may include newer ones than this listing. A failure is only logged.
    pub(crate) async fn write_cache(&self, backups: &[ListedBackup]) {
        let entries = backups.iter().map(|backup| {
            let copy = self.objects.get(&backup.id).and_then(|object| {
                Some(CachedManifest {
                    len: object.len,
                    modified: object.modified,
                    manifest: backup.manifest.as_ref().ok()?.clone(),
                })
            });
            (backup.id.clone(), copy)
        });
        if let Err(error) = write_cache(&self.repository, entries.collect()).await {
            tracing::info!("cannot update the manifest cache: {error}");
        }
    }
}

/// The cache is named after its repository, so that it replaces no file of another program.
fn cache_name(repository: &Repository) -> String {
    format!("{CACHE}/{}", repository.id)
}

async fn read_cache(repository: &Repository) -> Result<BTreeMap<BackupId, Option<CachedManifest>>> {
    let name = cache_name(repository);
    let bytes = repository.store.get(&name, None).await?;
    let mut cached = BTreeMap::new();
    for sealed in record::decode::<Vec<Vec<u8>>>(CACHE_VERSION, &bytes)? {
        let entries: Vec<CacheEntry> =
            record::read(&repository.keys, &name, CACHE_VERSION, &sealed)?;
        cached.extend(entries);
    }
    Ok(cached)
}

async fn write_cache(repository: &Repository, entries: Vec<CacheEntry>) -> Result<()> {
    let name = cache_name(repository);
    let mut records = Vec::new();
    let mut entries = entries.into_iter().peekable();
    while entries.peek().is_some() {
        let mut batch = Vec::new();
        let mut batch_len = 0;
        while batch_len < RECORD_LEN_FULL
            && let Some(mut entry) = entries.next()
        {
            let len = codec::encode(&entry).len();
            if len > RECORD_LEN_FULL {
                entry.1 = None;
            }
            batch_len += len;
            batch.push(entry);
        }
        let sealed = record::write(&repository.keys, &name, CACHE_VERSION, &batch)?;
        records.push(sealed);
    }
    let bytes = codec::encode_record(CACHE_VERSION, &records);
    repository.store.put(&name, vec![bytes.into()]).await
}
