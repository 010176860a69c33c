//! `quarry readlink`: prints the targets of symbolic links, or canonical paths.

use crate::commands::for_each;
use crate::context::Context;
use crate::files::canonical::canonical;
use crate::files::glob::expand_at;
use crate::parse::at::At;
use crate::parse::path::{RemotePath, json_object};
use anyhow::Result;
use quarry_client::Client;
use quarry_common::Code;
use serde_json::{Value, json};
use std::ffi::OsString;

/// Print the targets of symbolic links
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub struct Readlink {
    /// Print the path with all links resolved. The last name need not exist
    #[arg(short = 'f', long, overrides_with_all = ["canonicalize_existing", "canonicalize_missing"])]
    canonicalize: bool,
    /// Like -f, but all names must exist
    #[arg(short = 'e', long, overrides_with = "canonicalize_missing")]
    canonicalize_existing: bool,
    /// Like -f, but no name needs to exist
    #[arg(short = 'm', long)]
    canonicalize_missing: bool,
    /// Do not print a newline after a single result
    #[arg(short, long)]
    no_newline: bool,
    /// End each result with NUL instead of a newline
    #[arg(short, long)]
    zero: bool,
    #[command(flatten)]
    at: At,
    /// Files in the cluster
    #[arg(required = true, value_name = "FILE")]
    paths: Vec<OsString>,
}

impl Readlink {
    /// Runs the command.
    ///
    /// # Errors
    /// A file is not a symbolic link, or a path cannot be resolved.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let resolves = self.canonicalize || self.canonicalize_existing || self.canonicalize_missing;
        let mut objects = Vec::new();
        let all = context.with_client(async |client| {
            let paths = expand_at(client, &self.at, &paths).await?;
            let end: &[u8] = if self.no_newline && paths.len() == 1 {
                b""
            } else if self.zero {
                b"\0"
            } else {
                b"\n"
            };
            for_each(context, &paths, async |path| {
                let target = if resolves {
                    self.canonical(client, path).await?
                } else {
                    self.at
                        .client(client, path)
                        .await?
                        .read_link(path.bytes())
                        .await?
                };
                if !context.json {
                    return context.print_bytes(&[&context.name(&target), end].concat());
                }
                objects.push(json_object(
                    &[("path", path.bytes()), ("target", &target)],
                    json!({}),
                ));
                Ok(())
            })
            .await
        });
        let result = Box::pin(all).await;
        if context.json {
            context.print_json(&Value::Array(objects))?;
        }
        result
    }

    async fn canonical(&self, client: &Client, path: &RemotePath) -> Result<Vec<u8>> {
        let client = self.at.client(client, path).await?;
        let resolved = canonical(&client, path.bytes()).await?;
        if self.canonicalize_missing {
            return Ok(resolved);
        }
        match client.stat(path.bytes()).await {
            Err(error) if error.code == Code::NotFound && self.canonicalize => {
                // Only the last name may be missing, both as typed and at the end of its links.
                client.resolve_parent(path.trimmed()).await?;
                client.resolve_parent(&resolved).await?;
            }
            found => _ = found?,
        }
        Ok(resolved)
    }
}
