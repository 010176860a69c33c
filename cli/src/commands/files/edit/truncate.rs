//! `quarry truncate`: sets the size of files.

use crate::commands::for_each;
use crate::context::Context;
use crate::error::UsageError;
use crate::files::glob::expand;
use crate::files::target::stat_if_exists;
use crate::os::umask::new_mode;
use crate::parse::path::RemotePath;
use crate::parse::value::unix_size;
use anyhow::{Result, bail};
use quarry_client::Client;
use quarry_common::typed::clean;
use quarry_common::wire::meta::{FileKind, SetAttr};
use std::ffi::OsString;

/// Shrink or extend files to a given size
///
/// The extended part reads as zeros and uses no space. As in truncate(1),
/// K and KiB are 1024 bytes, KB is 1000 bytes, and SIZE can have a prefix:
///
///   +  extend by     <  at most      /  round down to a multiple of
///   -  shrink by     >  at least     %  round up to a multiple of
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Truncate {
    /// New size, such as 0, 4096, 64K or 1.5G; +SIZE extends and -SIZE shrinks by that amount
    #[arg(short, long, value_name = "SIZE", value_parser = parse_change, allow_hyphen_values = true, required_unless_present = "reference")]
    size: Option<Change>,
    /// Start from the size of this file in the cluster
    #[arg(short, long, value_name = "RFILE")]
    reference: Option<OsString>,
    /// Do not create files that do not exist
    #[arg(short = 'c', long)]
    no_create: bool,
    /// Files in the cluster
    #[arg(required = true, value_name = "FILE")]
    paths: Vec<OsString>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    To(u64),
    Extend(u64),
    Shrink(u64),
    AtMost(u64),
    AtLeast(u64),
    RoundDown(u64),
    RoundUp(u64),
}

fn parse_change(text: &str) -> Result<Change, String> {
    let text = clean(text);
    let (change, size): (fn(u64) -> Change, &str) = match text.split_at_checked(1) {
        Some(("+", size)) => (Change::Extend, size),
        Some(("-", size)) => (Change::Shrink, size),
        Some(("<", size)) => (Change::AtMost, size),
        Some((">", size)) => (Change::AtLeast, size),
        Some(("/", size)) => (Change::RoundDown, size),
        Some(("%", size)) => (Change::RoundUp, size),
        _ => (Change::To, text.as_str()),
    };
    match change(unix_size(size)?) {
        Change::RoundDown(0) | Change::RoundUp(0) => Err("cannot round to a multiple of 0".into()),
        change => Ok(change),
    }
}

impl Change {
    /// The new size; `None` on overflow.
    fn of(self, size: u64) -> Option<u64> {
        match self {
            Change::To(size) => Some(size),
            Change::Extend(more) => size.checked_add(more),
            Change::Shrink(less) => Some(size.saturating_sub(less)),
            Change::AtMost(limit) => Some(size.min(limit)),
            Change::AtLeast(limit) => Some(size.max(limit)),
            Change::RoundDown(step) => Some(size - size % step),
            Change::RoundUp(step) => size.checked_next_multiple_of(step),
        }
    }
}

impl Truncate {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let reference = self.reference.as_ref().map(RemotePath::parse).transpose()?;
        if reference.is_some() && matches!(self.size, Some(Change::To(_))) {
            let text = "with --reference, --size must be relative, such as +1K";
            return Err(UsageError::new(text).into());
        }
        let work = async |client: &Client| {
            let base = match &reference {
                Some(path) => Some(size_of_file(client, path).await?),
                None => None,
            };
            let paths = expand(client, &paths).await?;
            for_each(context, &paths, async |path| {
                self.resize(client, path, base).await
            })
            .await
        };
        context.with_client(work).await
    }

    /// Applies the change to `base`, or else to the file's own size.
    async fn resize(&self, client: &Client, path: &RemotePath, base: Option<u64>) -> Result<()> {
        let attr = match stat_if_exists(client, path).await? {
            Some(attr) if attr.kind != FileKind::File => {
                bail!("{}: is not a regular file", path.shown())
            }
            Some(attr) => attr,
            None if self.no_create => return Ok(()),
            None => client.create(path.bytes(), new_mode(0o666), false).await?,
        };
        let change = self.size.unwrap_or(Change::Extend(0));
        let Some(size) = change.of(base.unwrap_or(attr.size)) else {
            bail!("{}: the new size would exceed 2^64 bytes", path.shown());
        };
        let set = SetAttr {
            size: Some(size),
            ..SetAttr::default()
        };
        client.set_attr(path.bytes(), true, set).await?;
        Ok(())
    }
}

async fn size_of_file(client: &Client, path: &RemotePath) -> Result<u64> {
    let view = client.for_path(path.bytes()).await?;
    let attr = view.stat(path.bytes()).await?;
    if attr.kind != FileKind::File {
        bail!("{}: the reference is not a regular file", path.shown());
    }
    Ok(attr.size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_absolute_or_relative() {
        for (text, size) in [
            ("1K", 1024),
            ("1KB", 1000),
            (" +1K", 1031),
            ("\u{2212}1K", 0),
            ("<5", 5),
            ("<9", 7),
            (">9", 9),
            ("/4", 4),
            ("%4", 8),
        ] {
            assert_eq!(parse_change(text).unwrap().of(7), Some(size), "{text}");
        }
        assert_eq!(parse_change("+1").unwrap().of(u64::MAX), None);
        assert!(parse_change("+-1").is_err() && parse_change("%0").is_err());
    }
}
