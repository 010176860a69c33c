//! The subcommands, one module each. The doc comments of their clap items are the `--help` text.

pub mod acl;
pub mod append;
pub mod backup;
pub mod balance;
pub mod cat;
pub mod cert;
pub mod check;
pub mod checksum;
pub mod chgrp;
pub mod chmod;
pub mod chown;
#[cfg(feature = "servers")]
pub mod cluster;
pub mod completions;
#[cfg(feature = "servers")]
pub mod config;
pub mod convert;
pub mod counter;
pub mod cp;
pub mod dashboard;
#[cfg(feature = "servers")]
pub mod dataserver;
#[cfg(feature = "servers")]
pub mod dev;
pub mod df;
pub mod disk;
pub mod doctor;
pub mod du;
pub mod find;
pub mod fsck;
#[cfg(any(feature = "hdfs", feature = "nbd", feature = "s3"))]
pub mod gateway;
pub mod get;
pub mod group;
pub mod head;
#[cfg(feature = "servers")]
pub mod join_token;
pub mod keys;
pub mod ln;
pub mod locate;
pub mod lock;
pub mod ls;
pub mod man_pages;
#[cfg(feature = "servers")]
pub mod metaserver;
pub mod mkdir;
#[cfg(feature = "mount")]
pub mod mount;
pub mod mv;
pub mod pg;
pub mod policy;
pub mod pool;
pub mod put;
pub mod quota;
#[cfg(feature = "servers")]
pub mod read_encryption;
pub mod readlink;
pub mod rm;
pub mod rmdir;
pub mod schedule;
pub mod scrub;
pub mod server;
pub mod shard;
pub mod snapshot;
pub mod stat;
pub mod status;
pub mod sync;
pub mod tail;
pub mod touch;
pub mod tree;
pub mod truncate;
pub mod txn;
#[cfg(feature = "mount")]
pub mod umount;
pub mod undelete;
pub mod upgrade;
pub mod user;
pub mod volume;
pub mod what_if;
pub mod whoami;
pub mod xattr;

pub use quarry_bench as bench;

use crate::context::Context;
use crate::error::{Failures, is_fatal};
use crate::parse::path::RemotePath;
use anyhow::Result;

/// Applies `each` to every path. A failure is reported and does not stop the remaining paths.
///
/// # Errors
/// [`crate::error::Reported`] if any path failed, or the error itself if there is only one path.
pub async fn for_each(
    context: &Context,
    paths: &[RemotePath],
    mut each: impl AsyncFnMut(&RemotePath) -> Result<()>,
) -> Result<()> {
    if let [path] = paths {
        return each(path).await;
    }
    let mut failures = Failures::new(context.command);
    for path in paths {
        match each(path).await {
            Ok(()) => {}
            Err(error) if is_fatal(&error) => return Err(error),
            Err(error) => failures.report(&error),
        }
    }
    failures.end()
}
