//! Caches the capacity and free space that statfs(2) reports.

use quarry_client::{Client, Space};
use quarry_common::error::Result;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// How long the result is cached, because computing it fetches the whole cluster status.
const GOOD_FOR: Duration = Duration::from_secs(5);

/// Caches the cluster's space for a few seconds.
#[derive(Debug, Default)]
pub struct SpaceCache(Mutex<Option<(Instant, Space)>>);

impl SpaceCache {
    /// The cluster's capacity and free space.
    ///
    /// # Errors
    /// Those of any metaserver request.
    pub async fn get(&self, client: &Client) -> Result<Space> {
        let mut known = self.0.lock().await;
        if let Some((asked_at, space)) = *known
            && asked_at.elapsed() < GOOD_FOR
        {
            return Ok(space);
        }
        let space = client.space().await?;
        *known = Some((Instant::now(), space));
        Ok(space)
    }
}
