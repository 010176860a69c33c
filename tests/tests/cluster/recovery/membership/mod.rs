//! Metaservers have slow disks, change their addresses, join and leave, and are restored.

mod addresses;
mod cancelling;
mod runbooks;
mod settings;
mod slow_disks;

use anyhow::{Result, ensure};
use quarry_tests::processes::Processes;
use std::fs;
use std::path::Path;

const THREE: [&str; 3] = ["metaserver-1", "metaserver-2", "metaserver-3"];

/// Creates a cluster with one dataserver, and starts nothing.
fn create(metaservers: usize) -> Result<Processes<'static>> {
    let mut cluster = Processes::temporary(metaservers, 1, &[])?;
    cluster.keep_logs();
    cluster.print_logs_when_dropped();
    let state = cluster.path("xdg");
    cluster.set("XDG_STATE_HOME", state.leak());
    Ok(cluster)
}

fn replace_in(file: impl AsRef<Path>, old: &str, new: &str) -> Result<()> {
    let text = fs::read_to_string(&file)?;
    ensure!(
        text.contains(old),
        "no {old} in {}",
        file.as_ref().display()
    );
    Ok(fs::write(file, text.replace(old, new))?)
}
