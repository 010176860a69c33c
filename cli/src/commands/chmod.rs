//! `quarry chmod`: changes permissions.

use super::for_each;
use crate::context::Context;
use crate::files::walk::walk;
use crate::os::umask::umask;
use crate::parse::mode::{ModeChange, parse_mode};
use crate::parse::path::{RemotePath, escaped};
use anyhow::Result;
use quarry_common::wire::meta::{Attr, FileKind, SetAttr};
use std::ffi::OsString;

/// Change file permissions
#[derive(Debug, clap::Args)]
pub struct Chmod {
    /// Change directories and their contents recursively
    #[arg(short = 'R', long)]
    recursive: bool,
    /// New mode, octal (644) or symbolic (u+x or go-w,a+r)
    #[arg(value_parser = parse_mode, allow_hyphen_values = true)]
    mode: ModeChange,
    /// Files in the cluster
    #[arg(required = true, value_name = "FILE")]
    paths: Vec<OsString>,
}

impl Chmod {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let mask = umask();
        context
            .with_client(async |client| {
                let change = async |path: &[u8], attr: &Attr| {
                    // A link has no permissions of its own.
                    if attr.kind == FileKind::Symlink {
                        return Ok(());
                    }
                    let is_directory = attr.kind == FileKind::Directory;
                    let set = SetAttr {
                        mode: Some(self.mode.apply(attr.mode, is_directory, mask)),
                        ..SetAttr::default()
                    };
                    let done = client.set_attr_inode(attr.inode, set).await;
                    done.map(drop)
                        .map_err(|error| error.context(escaped(path)).into())
                };
                for_each(context, &paths, async |path| {
                    let attr = client.stat(path.bytes()).await?;
                    change(path.bytes(), &attr).await?;
                    match self.recursive && attr.kind == FileKind::Directory {
                        true => walk(context, client, path.bytes(), attr.inode, &change).await,
                        false => Ok(()),
                    }
                })
                .await
            })
            .await
    }
}
