//! The checks of `quarry doctor`: this machine, its paths to the servers, and the cluster.
//!
//! `leader` and `probe` collect the facts. The modules named after checks turn them into findings, which `report`
//! renders.

mod access;
mod certificates;
mod checkpoints;
mod clocks;
mod encryption;
mod leader;
mod limits;
mod network;
mod probe;
mod report;
mod versions;

pub use leader::View;
pub use limits::of_this_machine;
pub use report::{Check, Finding, Report, Status};

use crate::future::LocalFuture;
use anyhow::Result;
use quarry_client::ClientFile;
use std::path::Path;

/// Asks the leader and probes every server that is known. Returns the leader's view, if there is one.
///
/// # Errors
/// The identity in the client file cannot be used.
pub fn examine_cluster<'a>(
    path: &'a Path,
    file: &'a ClientFile,
    findings: &'a mut Vec<Finding>,
) -> LocalFuture<'a, Result<Option<View>>> {
    Box::pin(examine(path, file, findings))
}

async fn examine(
    path: &Path,
    file: &ClientFile,
    findings: &mut Vec<Finding>,
) -> Result<Option<View>> {
    let (view, servers) = match Box::pin(View::fetch(file)).await {
        Ok(view) => {
            findings.extend(view.findings(path));
            let servers = view.servers();
            (Some(view), servers)
        }
        Err(error) => {
            findings.extend(leader::unavailable(&error));
            (None, leader::metaservers_without(file, &error))
        }
    };
    // Connecting may have renewed the certificate.
    let identity = view.as_ref().map_or(file, |view| &view.file).identity()?;
    let own = certificates::Own::of(path, &identity, view.as_ref())?;
    let probes = Box::pin(probe::all(identity, servers)).await?;
    let known = view.as_ref().and_then(|view| view.certificates.as_ref());
    findings.extend(certificates::check(&own, known, &probes));
    findings.extend(network::check(&probes));
    findings.extend(limits::of_servers(&probes));
    findings.extend(clocks::check(&probes));
    let level = view.as_ref().map(|view| view.status.versions.level);
    findings.extend(versions::check(&probes, level));
    Ok(view)
}
