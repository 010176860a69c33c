//! `quarry rmdir`: removes empty directories.

use super::for_each;
use crate::context::Context;
use crate::parse::path::RemotePath;
use anyhow::{Result, bail};
use std::ffi::OsString;

/// Remove empty directories
#[derive(Debug, clap::Args)]
pub struct Rmdir {
    /// Directories in the cluster
    #[arg(required = true, value_name = "DIRECTORY")]
    paths: Vec<OsString>,
}

impl Rmdir {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        context
            .with_client(async |client| {
                for_each(context, &paths, async |path| {
                    if path.trimmed() == b"/" {
                        bail!("cannot remove /: it is the root of the cluster");
                    }
                    Ok(client.rmdir(path.bytes()).await?)
                })
                .await
            })
            .await
    }
}
