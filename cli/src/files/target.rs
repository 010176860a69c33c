//! Resolves the destination of a copy, move or upload as `cp` does: either an exact name or a
//! directory to put the sources in.

use crate::error::UsageError;
use crate::parse::path::RemotePath;
use anyhow::{Result, bail};
use quarry_client::Client;
use quarry_common::Code;
use quarry_common::wire::meta::{Attr, FileKind};

/// A resolved destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// Each source goes into this directory under its own name.
    Into(RemotePath),
    /// The source gets exactly this path.
    As(RemotePath),
}

impl Target {
    /// Resolves `to`. An existing directory receives the sources.
    ///
    /// # Errors
    /// `to` is not a directory, but there are several sources or it ends in `/`.
    pub async fn find(client: &Client, to: &RemotePath, several: bool) -> Result<Target> {
        match stat_if_exists(client, to).await? {
            Some(attr) if attr.kind == FileKind::Directory => Ok(Target::Into(to.clone())),
            Some(_) if several => Err(UsageError::new(format!(
                "{}: the destination of multiple sources must be a directory",
                to.shown()
            ))
            .into()),
            None if several || to.wants_directory() => {
                bail!(
                    "{0}: no such directory; create it with 'quarry mkdir -p {0}'",
                    to.shown()
                )
            }
            _ => Ok(Target::As(to.clone())),
        }
    }

    /// Like [`Target::find`], but a source directory may go to a new path with a trailing slash.
    ///
    /// # Errors
    /// As [`Target::find`], or `from` does not exist.
    pub async fn find_for_one(
        client: &Client,
        to: &RemotePath,
        (source, from): (&Client, &RemotePath),
    ) -> Result<Target> {
        if to.wants_directory() {
            let is_directory = source.lstat(from.bytes()).await?.kind == FileKind::Directory;
            if is_directory && stat_if_exists(client, to).await?.is_none() {
                return Ok(Target::As(to.clone()));
            }
        }
        Target::find(client, to, false).await
    }

    /// Returns the destination of a source called `name`.
    pub fn path_of(&self, name: &[u8]) -> RemotePath {
        match self {
            Target::Into(dir) => dir.join(name),
            Target::As(path) => path.clone(),
        }
    }
}

/// The identity of a destination, if it exists. It changes if the destination is recreated.
///
/// # Errors
/// Any error other than `NotFound`.
pub async fn identity(client: &Client, path: &RemotePath) -> Result<Option<String>> {
    Ok(lstat_if_exists(client, path)
        .await?
        .map(|attr| attr.inode.to_string()))
}

/// Returns a path's attributes, following symbolic links, or `None` if it does not exist.
///
/// # Errors
/// Any error other than `NotFound`.
pub async fn stat_if_exists(client: &Client, path: &RemotePath) -> Result<Option<Attr>> {
    match client.stat(path.bytes()).await {
        Ok(attr) => Ok(Some(attr)),
        Err(error) if error.code == Code::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Returns a path's attributes without following a final symbolic link, or `None` if it does not
/// exist.
///
/// # Errors
/// Any error other than `NotFound`.
pub async fn lstat_if_exists(client: &Client, path: &RemotePath) -> Result<Option<Attr>> {
    match client.lstat(path.bytes()).await {
        Ok(attr) => Ok(Some(attr)),
        Err(error) if error.code == Code::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}
