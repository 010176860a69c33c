//! The state and helpers that all workloads share.

use super::content::{Content, difference, digest};
use super::ledger::{Change, Ledger};
use super::meter::{Kind, Meter, Outcome};
use anyhow::Result;
use quarry_client::{Client, OpenOptions};
use quarry_common::error::Result as QuarryResult;
use rand::RngExt;
use rand::rngs::SmallRng;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The longest range that is read at once.
const READ_LEN: usize = 4 << 20;

/// A client that runs one operation at a time.
pub struct Worker {
    /// The worker's client.
    pub client: Client,
    /// The seeded source of its choices.
    pub random: SmallRng,
    /// Counts its operations.
    pub meter: Arc<Meter>,
    /// Set when it must stop.
    pub stop: Arc<AtomicBool>,
    /// The mean pause between two operations.
    pub pace: Duration,
    /// The worker's own directory, or the file that it shares with other appenders.
    pub path: String,
}

impl Worker {
    /// Pauses, and returns false if the worker must stop.
    pub async fn goes_on(&mut self) -> bool {
        if !self.pace.is_zero() {
            let rest = self.random.random_range(0.0..2.0);
            tokio::time::sleep(self.pace.mul_f64(rest)).await;
        }
        !self.stop.load(Ordering::Acquire)
    }

    /// Runs a mutation, and records its outcome in the ledger.
    pub async fn change<T, F: Future<Output = QuarryResult<T>>>(
        &self,
        kind: Kind,
        ledger: &mut Ledger,
        change: Change,
        op: impl Fn() -> F,
    ) {
        let what = format!("{kind:?} of {:?}", change.keys().collect::<Vec<_>>());
        match self.meter.measure(kind, &what, op).await {
            Outcome::Done(_) => ledger.handle_done(change),
            // An operation that the library reports as failed may still have been applied.
            Outcome::Unknown | Outcome::Failed => ledger.handle_unknown(change),
        }
    }
}

/// All bytes of a file.
pub async fn read_whole(client: &Client, path: &str) -> QuarryResult<Vec<u8>> {
    let mut file = client.open(path.as_bytes(), OpenOptions::reading()).await?;
    let mut all = Vec::new();
    loop {
        let bytes = file.read_at(all.len() as u64, READ_LEN).await?;
        all.extend_from_slice(&bytes);
        if bytes.len() < READ_LEN {
            return Ok(all);
        }
    }
}

/// The names in a directory.
pub async fn names(client: &Client, path: &str) -> QuarryResult<Vec<String>> {
    let mut dir = client.open_dir(path.as_bytes(), false).await?;
    let mut names = Vec::new();
    while let Some(entry) = dir.next().await? {
        names.push(String::from_utf8_lossy(&entry.name).into_owned());
    }
    Ok(names)
}

/// Compares a directory with its ledger, and returns one line for each fault.
pub async fn folder_faults(client: &Client, path: &str, ledger: &Ledger) -> Result<Vec<String>> {
    let (mut found, mut details) = (BTreeMap::new(), Vec::new());
    for name in names(client, path).await? {
        let file = format!("{path}/{name}");
        let bytes = read_whole(client, &file).await?;
        let expected = ledger.files().get(&file).map(Content::render);
        let difference = expected.and_then(|expected| difference(&expected, &bytes));
        details.extend(difference.map(|difference| format!("{file}: {difference}")));
        found.insert(file, digest(&bytes));
    }
    let mut faults = ledger.faults(&found);
    faults.append(&mut details);
    Ok(faults)
}
