//! The subcommands, one module each, in folders by topic.
//!
//! The doc comments of their clap items are the `--help` text.

pub mod admin;
pub mod completions;
pub mod files;
pub mod history;
pub mod man_pages;
pub mod servers;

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
