//! `quarry quota`: sets and shows limits on the bytes and the files below a directory.

use crate::context::Context;
use crate::output::format::{grouped, human};
use crate::output::table::Table;
use crate::parse::path::{RemotePath, json_object};
use crate::parse::value::size;
use anyhow::Result;
use clap::{ArgGroup, Subcommand};
use quarry_client::{Client, escaped};
use quarry_common::note;
use quarry_common::size::{self as sizes, Kilobyte};
use quarry_common::typed::clean;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::quota::{LimitChange, QuotaChange, QuotaStatus};
use serde_json::{Value, json};
use std::ffi::OsString;

/// Limit the bytes and the files below a directory
#[derive(Debug, clap::Args)]
pub struct Quota {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Set the limits of a directory (administrators only)
    ///
    /// A limit that is not given stays as it is. A limit may be below the current usage: files can then be read,
    /// overwritten and deleted, but the usage cannot grow.
    #[command(group = ArgGroup::new("limits").args(["bytes", "files"]).required(true).multiple(true))]
    Set {
        /// Directory in the cluster
        dir: OsString,
        /// Limit on the total length of the files before replication, such as 10T, or 'none'
        #[arg(long, value_name = "SIZE", value_parser = byte_limit)]
        bytes: Option<LimitChange>,
        /// Limit on the number of files and directories, such as 5000 or 1M (a million), or 'none'
        #[arg(long, value_name = "COUNT", value_parser = file_limit)]
        files: Option<LimitChange>,
    },
    /// Show the quotas that apply to a directory: its own and those above it
    Get {
        /// Directory in the cluster
        dir: OsString,
    },
    /// List all quotas (administrators only)
    List,
    /// Remove the limits of a directory (administrators only)
    Remove {
        /// Directory in the cluster
        dir: OsString,
    },
}

fn is_none(text: &str) -> bool {
    clean(text).eq_ignore_ascii_case("none")
}

fn byte_limit(text: &str) -> Result<LimitChange, String> {
    if is_none(text) {
        Ok(LimitChange::Remove)
    } else {
        size(text).map(LimitChange::Set)
    }
}

/// Parses a count, whose units are powers of 1,000.
fn file_limit(text: &str) -> Result<LimitChange, String> {
    if is_none(text) {
        return Ok(LimitChange::Remove);
    }
    let count = clean(text);
    let has_size_unit = count.contains(['b', 'B', 'i', 'I']);
    // A size whose unit ends in B is decimal for this parser.
    match sizes::parse(&format!("{count}B"), Kilobyte::Decimal) {
        Ok(count) if !has_size_unit => Ok(LimitChange::Set(count.value)),
        _ => Err(format!(
            "invalid count '{text}': expected a number such as 5000, 20K or 1M, or 'none'"
        )),
    }
}

impl Quota {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Set { dir, bytes, files } => {
                let limits = QuotaChange {
                    bytes: bytes.unwrap_or_default(),
                    files: files.unwrap_or_default(),
                };
                change(context, &RemotePath::parse(&dir)?, limits).await
            }
            Action::Remove { dir } => {
                change(context, &RemotePath::parse(&dir)?, QuotaChange::REMOVE).await
            }
            Action::Get { dir } => {
                let dir = RemotePath::parse(&dir)?;
                let ask = async |client: &Client| Ok(client.quotas(dir.bytes()).await?);
                let none = format!("no quota applies to {}\n", dir.shown());
                print(context, &context.with_client(ask).await?, &none)
            }
            Action::List => {
                let ask = async |client: &Client| Ok(client.all_quotas().await?);
                let quotas = context.with_client(ask).await?;
                print(context, &quotas, "no directory has a quota\n")
            }
        }
    }
}

async fn change(context: &Context, dir: &RemotePath, limits: QuotaChange) -> Result<()> {
    let apply = async |client: &Client| {
        client.set_quota(dir.bytes(), limits).await?;
        let inode = client.stat(dir.bytes()).await?.inode;
        let quotas = client.quotas_inode(inode).await?;
        let is_per_shard = quotas.iter().any(|it| it.dir == inode && it.spans_shards)
            && (client.servers().await).is_ok_and(|servers| servers.level < FeatureLevel::V3);
        Ok((inode, quotas, is_per_shard))
    };
    let (inode, quotas, is_per_shard) = context.with_client(apply).await?;
    if let Some(own) = quotas.iter().find(|status| status.dir == inode) {
        if is_over(own) {
            note!(
                "quarry quota: {} is already over this quota, and cannot grow until files are deleted",
                dir.shown()
            );
        }
        if is_per_shard {
            note!(
                "quarry quota: {} spans several shards, and each enforces the limits on its own part until \
                 'quarry upgrade finalize'",
                dir.shown()
            );
        }
    }
    if context.json { print(context, &quotas, "") } else { Ok(()) }
}

fn is_over(status: &QuotaStatus) -> bool {
    status.quota.bytes.is_some_and(|limit| status.bytes > limit)
        || status.quota.files.is_some_and(|limit| status.files > limit)
}

fn print(context: &Context, quotas: &[QuotaStatus], if_none: &str) -> Result<()> {
    if context.json {
        let quotas: Vec<Value> = quotas.iter().map(to_json).collect();
        return context.print_json(&json!({ "quotas": quotas }));
    }
    match quotas {
        [] => context.print(if_none),
        _ => context.print(&table(quotas)),
    }
}

fn to_json(status: &QuotaStatus) -> Value {
    let fields = json!({
        "bytes_limit": status.quota.bytes,
        "bytes_used": status.bytes,
        "files_limit": status.quota.files,
        "files_used": status.files,
        "spans_shards": status.spans_shards,
    });
    json_object(&[("path", status.path.as_slice())], fields)
}

fn table(quotas: &[QuotaStatus]) -> String {
    let head = ["bytes", "limit", "files", "limit", "directory"];
    let mut table = Table::new(&head, &[0, 1, 2, 3]);
    for status in quotas {
        let mut directory = escaped(&status.path);
        if is_over(status) {
            directory.push_str("  (over quota)");
        }
        table.row(vec![
            human(status.bytes),
            status.quota.bytes.map_or_else(|| "none".to_owned(), human),
            grouped(status.files),
            status
                .quota
                .files
                .map_or_else(|| "none".to_owned(), grouped),
            directory,
        ]);
    }
    table.text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_binary_and_counts_are_decimal() {
        assert_eq!(byte_limit("10T"), Ok(LimitChange::Set(10 << 40)));
        assert_eq!(byte_limit("None"), Ok(LimitChange::Remove));
        assert_eq!(file_limit("none"), Ok(LimitChange::Remove));
        for (typed, count) in [
            ("0", 0),
            ("5000", 5_000),
            ("1.5k", 1_500),
            ("1M", 1_000_000),
        ] {
            assert_eq!(file_limit(typed), Ok(LimitChange::Set(count)), "{typed}");
        }
        for wrong in ["", "-1", "1.5", "1MB", "1Mi", "many", "99E"] {
            assert!(file_limit(wrong).is_err(), "{wrong}");
        }
    }
}
