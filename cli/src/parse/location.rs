//! Parses an operand of `sync` or `check`, which is a local path or a `quarry:///path` URL.

use crate::parse::at::At;
use crate::parse::local::destination;
use crate::parse::path::RemotePath;
use anyhow::Result;
use quarry_client::{Client, Location};
use std::ffi::OsString;
use std::path::PathBuf;

/// A path on this machine or in the cluster.
#[derive(Debug)]
pub enum Operand {
    /// A local path.
    Local(PathBuf),
    /// A path in the cluster.
    Remote(RemotePath),
}

impl Operand {
    /// Parses a URL as a path in the cluster, and anything else as a local path.
    ///
    /// # Errors
    /// The URL is invalid, or a missing local path looks like a mistyped remote one.
    pub fn parse(typed: &OsString) -> Result<Operand> {
        Ok(match RemotePath::is_url(typed) {
            true => Operand::Remote(RemotePath::parse(typed)?),
            false => Operand::Local(destination(typed)?.to_owned()),
        })
    }

    /// Whether the path is on this machine.
    pub fn is_local(&self) -> bool {
        matches!(self, Operand::Local(_))
    }

    /// Returns the location, in the snapshot that `at` or the path selects.
    ///
    /// # Errors
    /// The snapshot does not exist.
    pub async fn locate(&self, client: &Client, at: &At) -> Result<Location> {
        Ok(match self {
            Operand::Local(path) => Location::Local(path.clone()),
            Operand::Remote(path) => {
                Location::Cluster(at.client(client, path).await?, path.bytes().to_vec())
            }
        })
    }
}
