//! Parses an operand of `sync` or `check`, which is a local path or a `quarry://[CLUSTER]/path` URL.

use crate::context::Context;
use crate::error::UsageError;
use crate::parse::at::At;
use crate::parse::local::destination;
use crate::parse::path::{RemotePath, escaped};
use anyhow::Result;
use quarry_client::{Client, ClientFile, Location};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// A path on this machine or in the cluster.
#[derive(Debug)]
pub enum Operand {
    /// A local path.
    Local(PathBuf),
    /// A path in the cluster.
    Remote(RemotePath),
    /// A path in the cluster with this client file.
    Named(PathBuf, RemotePath),
}

/// The client file of the cluster that a URL names: `NAME.toml` beside the default one.
///
/// # Errors
/// The user has no configuration directory.
pub fn client_file_of(name: &[u8]) -> Result<PathBuf> {
    Ok(ClientFile::default_path()?.with_file_name(OsStr::from_bytes(&[name, b".toml"].concat())))
}

impl Operand {
    /// Parses a URL as a path in the cluster, and anything else as a local path.
    ///
    /// # Errors
    /// The URL is invalid, or a missing local path looks like a mistyped remote one.
    pub fn parse(typed: &OsString) -> Result<Operand> {
        if let Some(rest) = typed.as_bytes().strip_prefix(b"quarry://")
            && let Some(slash @ 1..) = rest.iter().position(|byte| *byte == b'/')
        {
            let file = client_file_of(&rest[..slash])?;
            if !file.exists() {
                let file = file.display();
                let rest = escaped(rest);
                let text = format!(
                    "quarry://{rest}: there is no client file {file}: create it, or write quarry:///{rest} for a path in this cluster"
                );
                return Err(UsageError::new(text).into());
            }
            return Ok(Operand::Named(
                file,
                RemotePath::from_bytes(rest[slash..].to_vec())?,
            ));
        }
        Ok(if RemotePath::is_url(typed) {
            Operand::Remote(RemotePath::parse(typed)?)
        } else {
            Operand::Local(destination(typed)?.to_owned())
        })
    }

    /// Whether the path is on this machine.
    pub fn is_local(&self) -> bool {
        matches!(self, Operand::Local(_))
    }

    /// The context that selects this operand's cluster.
    fn context(&self, context: &Context) -> Option<Context> {
        match self {
            Operand::Local(_) => None,
            Operand::Remote(_) => Some(context.clone()),
            Operand::Named(file, _) => Some(Context {
                cluster: Some(file.clone()),
                ..context.clone()
            }),
        }
    }

    /// Returns the location, in the snapshot that `at` or the path selects.
    ///
    /// # Errors
    /// The snapshot does not exist.
    pub async fn locate(&self, client: &Client, at: &At) -> Result<Location> {
        Ok(match self {
            Operand::Local(path) => Location::Local(path.clone()),
            Operand::Remote(path) | Operand::Named(_, path) => {
                Location::Cluster(at.client(client, path).await?, path.bytes().to_vec())
            }
        })
    }
}

/// Runs `body` with a client for each of two operands. A local one gets the other's client.
///
/// # Errors
/// As [`Context::with_transfer_client`].
pub async fn with_clients<T>(
    context: &Context,
    operands: [&Operand; 2],
    body: impl AsyncFnOnce(&Client, &Client) -> Result<T>,
) -> Result<T> {
    match operands.map(|operand| operand.context(context)) {
        [Some(first), Some(second)] if first.cluster != second.cluster => {
            let both = async |first: &Client| {
                second
                    .with_transfer_client(async |second| body(first, second).await)
                    .await
            };
            first.with_transfer_client(both).await
        }
        [first, second] => {
            let context = first.or(second).unwrap_or_else(|| context.clone());
            context
                .with_transfer_client(async |client| body(client, client).await)
                .await
        }
    }
}
