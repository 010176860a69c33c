//! `quarry cat`: prints the contents of files.

use crate::commands::for_each;
use crate::context::Context;
use crate::files::glob::expand_at;
use crate::parse::at::At;
use crate::parse::path::RemotePath;
use anyhow::Result;
use std::ffi::OsString;
use tokio::io::AsyncWriteExt;

/// Print files to standard output
#[derive(Debug, clap::Args)]
pub struct Cat {
    #[command(flatten)]
    at: At,
    /// Files in the cluster
    #[arg(required = true, value_name = "FILE")]
    paths: Vec<OsString>,
}

impl Cat {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails, or standard output cannot be written.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        context
            .with_client(async |client| {
                let mut out = tokio::io::stdout();
                let paths = expand_at(client, &self.at, &paths).await?;
                for_each(context, &paths, async |path| {
                    let client = self.at.client(client, path).await?;
                    client.read_to(path.bytes(), &mut out, None, None).await?;
                    Ok(out.flush().await?)
                })
                .await
            })
            .await
    }
}
