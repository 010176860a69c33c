//! `quarry chgrp`: changes the group.

use super::chown::OwnerFlags;
use crate::context::Context;
use anyhow::Result;
use std::ffi::OsString;

/// Change the group of files
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true, args_override_self = true)]
pub struct Chgrp {
    #[command(flatten)]
    flags: OwnerFlags,
    /// New group: a number, or a name in the cluster or on this machine
    group: OsString,
    /// Files in the cluster
    #[arg(required_unless_present = "reference", value_name = "FILE")]
    paths: Vec<OsString>,
}

impl Chgrp {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        self.flags
            .run(context, &self.group, &self.paths, true)
            .await
    }
}
