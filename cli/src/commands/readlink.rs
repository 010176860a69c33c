//! `quarry readlink`: prints the targets of symbolic links, or canonical paths.

use super::for_each;
use crate::context::Context;
use crate::files::glob::expand_at;
use crate::parse::at::At;
use crate::parse::path::{RemotePath, join, json_object};
use anyhow::{Result, bail, ensure};
use quarry_client::Client;
use quarry_common::Code;
use quarry_common::wire::meta::FileKind;
use serde_json::{Value, json};
use std::ffi::OsString;

/// The most links that are followed in one path, as in the metaserver and in Linux.
const LINKS_MAX: usize = 40;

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
            let end: &[u8] = match self.zero {
                _ if self.no_newline && paths.len() == 1 => b"",
                true => b"\0",
                false => b"\n",
            };
            for_each(context, &paths, async |path| {
                let target = match resolves {
                    true => self.canonical(client, path).await?,
                    false => {
                        self.at
                            .client(client, path)
                            .await?
                            .read_link(path.bytes())
                            .await?
                    }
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
        let reversed = |path: &[u8]| -> Vec<Vec<u8>> {
            path.rsplit(|byte| *byte == b'/')
                .map(<[u8]>::to_vec)
                .collect()
        };
        let (mut resolved, mut waiting, mut links) = (b"/".to_vec(), reversed(path.bytes()), 0);
        while let Some(name) = waiting.pop() {
            if name == b".." {
                let slash = resolved.iter().rposition(|byte| *byte == b'/');
                resolved.truncate(slash.unwrap_or(0).max(1));
            }
            if matches!(name.as_slice(), b"" | b"." | b"..") {
                continue;
            }
            let next = join(&resolved, &name);
            let may_be_missing = self.canonicalize_missing
                || (self.canonicalize && waiting.iter().all(Vec::is_empty));
            match client.lstat(&next).await.map(|attr| attr.kind) {
                Ok(FileKind::Symlink) => {
                    links += 1;
                    ensure!(
                        links <= LINKS_MAX,
                        "{}: too many levels of symbolic links",
                        path.shown()
                    );
                    let target = client.read_link(&next).await?;
                    if target.starts_with(b"/") {
                        resolved.truncate(1);
                    }
                    waiting.extend(reversed(&target));
                    continue;
                }
                Ok(FileKind::Directory) => {}
                Ok(_) if waiting.is_empty() || self.canonicalize_missing => {}
                Ok(_) => bail!("{}: not a directory", path.shown()),
                Err(error)
                    if may_be_missing
                        && matches!(error.code, Code::NotFound | Code::NotDirectory) => {}
                // A snapshot cannot show the directories above its own. They were resolved when it was selected.
                Err(_)
                    if links == 0
                        && !waiting.is_empty()
                        && client.lstat(path.trimmed()).await.is_ok() => {}
                Err(error) => return Err(error.into()),
            }
            resolved = next;
        }
        Ok(resolved)
    }
}
