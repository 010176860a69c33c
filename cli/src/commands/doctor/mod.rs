//! `quarry doctor`: checks this machine, its paths to the servers, and the cluster.
//!
//! `leader` and `probe` collect the facts. The modules named after checks turn them into findings, which `report`
//! prints.

mod backups;
mod certificates;
mod clocks;
mod leader;
mod limits;
mod network;
mod probe;
mod report;
mod versions;

use crate::context::{Context, interruptible};
use crate::error::{self, Reported};
use anyhow::Result;
use quarry_client::ClientFile;
use report::{Check, Finding, Report};
use std::ffi::OsString;
use std::path::Path;

/// Check this machine and its cluster, and say what to fix
///
/// Checks that each server can be reached from here over UDP and TCP, the path MTU, the socket buffers and open-file
/// limits of this machine and of each server, clocks, versions, certificates, and when backups were last drilled. It
/// also works while the cluster has no leader. Network paths are tested from this machine only, so run it on the machine
/// that has the trouble.
///
/// Exits with code 1 if it finds a problem. Warnings and skipped checks leave the exit code at 0.
#[derive(Debug, clap::Args)]
pub struct Doctor {
    /// Check only this machine's limits; needs no cluster
    #[arg(long)]
    local: bool,
    /// Also check the drills of this backup repository; can be repeated. The targets of schedules are checked without
    /// this flag, except for those in object stores
    #[arg(long, value_name = "TARGET", conflicts_with = "local")]
    backup: Vec<OsString>,
}

impl Doctor {
    /// Runs the command.
    ///
    /// # Errors
    /// [`Reported`] if there is a problem.
    pub async fn run(self, context: &Context) -> Result<()> {
        let findings = interruptible(Box::pin(self.examine(context))).await?;
        let report = Report::new(findings);
        match context.json {
            true => context.print_json(&report.json())?,
            false => context.print(&report.text())?,
        }
        match report.has_problems() {
            true => Err(Reported.into()),
            false => Ok(()),
        }
    }

    async fn examine(&self, context: &Context) -> Result<Vec<Finding>> {
        let mut findings = limits::of_this_machine();
        if self.local {
            return Ok(findings);
        }
        let view = match ClientFile::find(context.cluster.as_deref()) {
            Ok((path, file)) => Box::pin(examine_cluster(&path, &file, &mut findings)).await?,
            Err(error) => {
                let remedy = "name a client file with --cluster FILE, or check only this machine with --local";
                findings.push(Finding::problem(Check::Cluster, error.text, remedy));
                None
            }
        };
        findings.extend(Box::pin(backups::check(context, view.as_ref(), &self.backup)).await);
        Ok(findings)
    }
}

/// Asks the leader and probes every server that is known. Returns the leader's view, if there is one.
async fn examine_cluster(
    path: &Path,
    file: &ClientFile,
    findings: &mut Vec<Finding>,
) -> Result<Option<leader::View>> {
    let (view, servers) = match Box::pin(leader::View::fetch(file)).await {
        Ok(view) => {
            findings.extend(view.findings(path));
            let servers = view.servers();
            (Some(view), servers)
        }
        Err(error) => {
            findings.extend(leader::unavailable(error::text(&error)));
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
