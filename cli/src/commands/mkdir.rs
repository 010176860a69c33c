//! `quarry mkdir`: creates directories.

use super::for_each;
use crate::context::Context;
use crate::os::umask::{new_mode, umask};
use crate::parse::mode::{ModeChange, parse_mode};
use crate::parse::path::RemotePath;
use anyhow::Result;
use std::ffi::OsString;

/// Create directories
#[derive(Debug, clap::Args)]
pub struct Mkdir {
    /// Create missing parents, and succeed if the directory already exists
    #[arg(short, long)]
    parents: bool,
    /// Permissions of the final directory, octal or symbolic [default: 777 minus the umask]
    #[arg(short, long, value_name = "MODE", value_parser = parse_mode)]
    mode: Option<ModeChange>,
    /// Directories in the cluster
    #[arg(required = true, value_name = "DIRECTORY")]
    paths: Vec<OsString>,
}

impl Mkdir {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let usual = new_mode(0o777);
        let mode = match &self.mode {
            Some(mode) => mode.apply(usual.masked(), true, umask()).into(),
            None => usual,
        };
        context
            .with_client(async |client| {
                for_each(context, &paths, async |path| {
                    if self.parents {
                        let parent = path.trimmed().iter().rposition(|byte| *byte == b'/');
                        let parent = &path.trimmed()[..parent.unwrap_or(0)];
                        if !parent.is_empty() {
                            client.mkdir_all(parent, usual).await?;
                        }
                        client.mkdir_all(path.bytes(), mode).await?;
                    } else {
                        client.mkdir(path.bytes(), mode).await?;
                    }
                    Ok(())
                })
                .await
            })
            .await
    }
}
