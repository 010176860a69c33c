//! `quarry gateway`: serves the cluster through the protocols of other storage systems.

#[cfg(feature = "hdfs")]
mod hdfs;
#[cfg(feature = "nbd")]
mod nbd;
#[cfg(feature = "s3")]
mod s3;
mod service;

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
    #[cfg(feature = "hdfs")]
    Hdfs(Box<hdfs::Hdfs>),
    #[cfg(feature = "nbd")]
    Nbd(Box<nbd::Nbd>),
    #[cfg(feature = "s3")]
    S3(Box<s3::S3>),
}

impl Gateway {
    /// Runs the command.
    ///
    /// # Errors
    /// The gateway cannot start, a request fails, or a file cannot be written.
    pub fn run(self, context: &Context) -> Result<()> {
        match self.protocol {
            #[cfg(feature = "hdfs")]
            Protocol::Hdfs(hdfs) => hdfs.run(context),
            #[cfg(feature = "nbd")]
            Protocol::Nbd(nbd) => nbd.run(context),
            #[cfg(feature = "s3")]
            Protocol::S3(s3) => s3.run(context),
        }
    }
}
