//! A workload that takes snapshots of changing directories and undeletes files.

use super::content::Content;
use super::ledger::{Change, Ledger};
use super::meter::{Kind, Outcome};
use super::worker::{Worker, folder_faults};
use anyhow::Result;
use quarry_client::{Client, SnapshotSelector};
use quarry_common::wire::meta::SnapshotChange;

/// The number of snapshots that a worker keeps.
const SNAPSHOTS_MAX: usize = 2;

impl Worker {
    /// Takes a snapshot of the worker's directory, and deletes the oldest if there are too many.
    pub async fn take_snapshot(&self, ledger: &mut Ledger, number: u64) {
        // The names sort chronologically.
        let name = format!("{number:08}");
        let take = || async {
            let path = self.path.as_bytes();
            self.client.take_snapshot(path, name.as_bytes()).await
        };
        let what = format!("taking snapshot {name} of {}", self.path);
        if let Outcome::Done(_) = self.meter.measure(Kind::Metadata, &what, take).await {
            ledger.handle_snapshot(name);
        }
        if ledger.snapshots().len() <= SNAPSHOTS_MAX {
            return;
        }
        let Some(oldest) = ledger.forget_snapshot() else {
            return;
        };
        let delete = || async {
            let wanted = SnapshotSelector::named(oldest.as_str());
            let snapshot = self.client.snapshot(self.path.as_bytes(), &wanted).await?;
            let change = SnapshotChange::Delete;
            self.client.change_snapshot(&snapshot, change).await
        };
        let what = format!("deleting snapshot {oldest} of {}", self.path);
        self.meter.measure(Kind::Metadata, &what, delete).await;
    }

    /// Undeletes a file that was just removed, unless the removal is in doubt.
    pub async fn undelete(&self, ledger: &mut Ledger, path: String, content: Content) {
        if ledger.is_doubtful(&path) {
            return;
        }
        let change = Change::from([(path.clone(), Some(content))]);
        let undelete = || async {
            let path = path.as_bytes();
            self.client.undelete(path, None, path).await
        };
        self.change(Kind::Write, ledger, change, undelete).await;
    }
}

/// Verifies the snapshots of a directory, and returns one line for each fault.
pub async fn faults(client: &Client, path: &str, ledger: &Ledger) -> Result<Vec<String>> {
    let mut faults = Vec::new();
    for (name, then) in ledger.snapshots() {
        let wanted = SnapshotSelector::named(name.as_str());
        let past = client.at(path.as_bytes(), &wanted).await?;
        let found = folder_faults(&past, path, then).await?;
        faults.extend(
            found
                .into_iter()
                .map(|fault| format!("in snapshot {name}: {fault}")),
        );
    }
    Ok(faults)
}
