//! `quarry gateway`: serves the cluster through the protocols of other storage systems.

mod hdfs;

use crate::context::Context;
use anyhow::Result;
use clap::Subcommand;

/// Serve the cluster to the clients of another storage system
#[derive(Debug, clap::Args)]
pub struct Gateway {
    #[command(subcommand)]
    protocol: Protocol,
}

#[derive(Debug, Subcommand)]
enum Protocol {
    Hdfs(hdfs::Hdfs),
}

impl Gateway {
    /// Runs the command.
    ///
    /// # Errors
    /// The gateway cannot start, a request fails, or a file cannot be written.
    pub fn run(self, context: &Context) -> Result<()> {
        match self.protocol {
            Protocol::Hdfs(hdfs) => hdfs.run(context),
        }
    }
}
