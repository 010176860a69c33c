//! Light writes and random lookups, and the check that acknowledged writes have survived.

use super::tree;
use anyhow::{Context, Result, ensure};
use quarry_client::{Client, PublishOptions};
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::task::{JoinHandle, JoinSet};

/// The pause after each write and lookup.
const PAUSE: Duration = Duration::from_millis(50);

const READERS: u64 = 32;

/// The acknowledged files in one directory. Each contains its path, which needs no dataserver.
#[derive(Clone, Serialize, Deserialize)]
pub struct Written {
    dir: String,
    pub count: u64,
    /// The longest that a write and a lookup took together.
    pub longest: Duration,
}

impl Written {
    pub async fn verify(&self, client: &Client) -> Result<()> {
        let (client, dir) = (client.clone(), self.dir.clone());
        concurrently(self.count, move |number| {
            verify(client.clone(), format!("{dir}/{number}"))
        })
        .await
    }
}

async fn verify(client: Client, path: String) -> Result<()> {
    let mut found = Vec::new();
    let read = Box::pin(client.read_to(path.as_bytes(), &mut found, None, None)).await;
    read.with_context(|| format!("cannot read the acknowledged file {path}"))?;
    ensure!(found == path.as_bytes(), "{path} has wrong contents");
    Ok(())
}

/// A client that writes and looks up files until it is stopped.
pub struct Load {
    running: oneshot::Sender<()>,
    task: JoinHandle<Result<Written>>,
}

impl Load {
    pub async fn start(client: Client, files: u64) -> Result<Load> {
        let dir = format!("/written-{:x}", rand::random::<u64>());
        client.mkdir(dir.as_bytes(), 0o755).await?;
        let (running, mut stopped) = oneshot::channel();
        let mut written = Written {
            dir,
            count: 0,
            longest: Duration::ZERO,
        };
        let task = tokio::spawn(async move {
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                let (path, began) = (format!("{}/{}", written.dir, written.count), Instant::now());
                client
                    .publish(path.as_bytes(), path.as_bytes(), PublishOptions::default())
                    .await?;
                written.count += 1;
                look_up_one(client.clone(), files).await?;
                written.longest = written.longest.max(began.elapsed());
                tokio::time::sleep(PAUSE).await;
            }
            Ok(written)
        });
        Ok(Load { running, task })
    }

    /// Fails if any operation has.
    pub async fn stop(self) -> Result<Written> {
        drop(self.running);
        self.task.await?
    }
}

/// Looks up `count` of the generated files at random, and checks their sizes.
pub async fn look_up(client: &Client, files: u64, count: u64) -> Result<()> {
    let client = client.clone();
    concurrently(count, move |_| look_up_one(client.clone(), files)).await
}

async fn look_up_one(client: Client, files: u64) -> Result<()> {
    let file = rand::random_range(0..files);
    let path = tree::path(file);
    ensure!(
        client.stat(path.as_bytes()).await?.size == tree::size(file),
        "{path} has the wrong size"
    );
    Ok(())
}

async fn concurrently<F>(
    count: u64,
    check: impl Fn(u64) -> F + Clone + Send + 'static,
) -> Result<()>
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let mut readers = JoinSet::new();
    for first in 0..READERS {
        let check = check.clone();
        readers.spawn(async move {
            for number in (first..count).step_by(READERS as usize) {
                let checked = check(number);
                checked.await?;
            }
            anyhow::Ok(())
        });
    }
    readers.join_all().await.into_iter().collect()
}
