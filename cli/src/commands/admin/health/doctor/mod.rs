//! `quarry doctor`: checks this machine, its paths to the servers, and the cluster.

mod backups;

use crate::context::{Context, interruptible};
use crate::error::Reported;
use anyhow::Result;
use quarry_admin::doctor::{Check, Finding, Report, examine_cluster, of_this_machine};
use quarry_client::ClientFile;
use std::ffi::OsString;

/// Check this machine and its cluster, and say what to fix
///
/// Checks that each server can be reached from here over UDP and TCP, the path MTU, the socket buffers and open-file
/// limits of this machine and of each server, clocks, versions, certificates, the schedule of checkpoints, and when
/// backups were last drilled. It also works while the cluster has no leader. Network paths are tested from this machine
/// only, so run it on the machine that has the trouble.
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
        if context.json {
            context.print_json(&report.json())?
        } else {
            context.print(&report.text())?
        }
        if report.has_problems() { Err(Reported.into()) } else { Ok(()) }
    }

    async fn examine(&self, context: &Context) -> Result<Vec<Finding>> {
        let mut findings = of_this_machine();
        if self.local {
            return Ok(findings);
        }
        let view = match ClientFile::find(context.cluster.as_deref()) {
            Ok((path, file)) => examine_cluster(&path, &file, &mut findings).await?,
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
