//! `quarry ln`: creates hard and symbolic links.

use crate::context::Context;
use crate::error::UsageError;
use crate::files::target::Target;
use crate::parse::path::RemotePath;
use anyhow::Result;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

/// Create a hard link or a symbolic link
#[derive(Debug, clap::Args)]
pub struct Ln {
    /// Create a symbolic link; TARGET is stored verbatim and may be relative
    #[arg(short, long)]
    symbolic: bool,
    /// Path that the link points to
    target: OsString,
    /// Path of the new link, or a directory to create it in
    link: OsString,
}

impl Ln {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let link = RemotePath::parse(&self.link)?;
        let existing = match self.symbolic {
            true => None,
            false => Some(RemotePath::parse(&self.target)?),
        };
        let last = self.target.as_bytes().split(|byte| *byte == b'/');
        let name = last.rev().find(|name| !name.is_empty()).unwrap_or_default();
        context
            .with_client(async |client| {
                let at = Target::find(client, &link, false).await?;
                if matches!(at, Target::Into(_)) && name.is_empty() {
                    return Err(UsageError::new(
                        "cannot derive a link name from the target: give the full path of the link",
                    )
                    .into());
                }
                let path = at.path_of(name);
                match &existing {
                    Some(existing) => client.link(existing.bytes(), path.bytes()).await?,
                    None => client.symlink(self.target.as_bytes(), path.bytes()).await?,
                };
                Ok(())
            })
            .await
    }
}
