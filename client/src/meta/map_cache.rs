//! The client's cached copy of the cluster map.

use crate::meta::MetaLink;
use quarry_common::error::{Error, Result};
use quarry_common::ids::Epoch;
use quarry_common::map::ClusterMap;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{MetaBody, MetaReply};
use std::sync::{Arc, RwLock};
use std::time::Instant;
use tokio::sync::Semaphore;

/// The newest map that this client has.
pub struct MapCache {
    current: RwLock<Arc<ClusterMap>>,
    /// Allows one fetch at a time. Waiters reuse its result.
    fetching: Semaphore,
}

impl Default for MapCache {
    fn default() -> MapCache {
        MapCache {
            current: RwLock::default(),
            fetching: Semaphore::new(1),
        }
    }
}

impl MapCache {
    /// Returns the cached map.
    pub fn get(&self) -> Arc<ClusterMap> {
        self.current
            .read()
            .expect("no holder of this lock panics")
            .clone()
    }

    /// Fetches the changes to the map, unless another task has just fetched epoch `wanted` or a newer one.
    ///
    /// # Errors
    /// Same as any metadata request.
    #[inline(never)]
    pub fn fetch<'a>(
        &'a self,
        meta: &'a MetaLink,
        wanted: Option<Epoch>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Arc<ClusterMap>>> {
        Box::pin(async move {
            let asked_at = self.get().epoch;
            let _one = self
                .fetching
                .acquire()
                .await
                .expect("the semaphore is never closed");
            let have = self.get();
            let brought = match wanted {
                Some(wanted) => have.epoch >= wanted,
                None => have.epoch > asked_at,
            };
            if brought {
                return Ok(have);
            }
            let mut map = ClusterMap::clone(&have);
            let since = map.epoch;
            let (mut from, mut epoch) = (None, None);
            loop {
                let body = MetaBody::Map { since, from };
                let MetaReply::Map(update) = meta.call(None, body, deadline).await? else {
                    return Err(crate::meta::unexpected("the cluster map"));
                };
                if update.next.is_some() && update.next <= from {
                    return Err(Error::malformed(
                        "the pages of the cluster map arrived out of order",
                    ));
                }
                from = update.next;
                // A later page may come from a newer map than the first. Keeping the first epoch makes the next fetch pick
                // up changes to earlier rows.
                epoch = epoch.or(Some(update.epoch));
                map.apply(update)?;
                if from.is_none() {
                    break;
                }
            }
            map.epoch = epoch.unwrap_or(since);
            let map = Arc::new(map);
            *self.current.write().expect("no holder of this lock panics") = map.clone();
            Ok(map)
        })
    }
}
