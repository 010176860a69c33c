//! `quarry du --stored`: adds up the disk space of files, with their replicas and fragments.

use crate::commands::files::inspect::ls::JsonList;
use crate::context::Context;
use crate::files::walk::walk;
use crate::output::format::human;
use crate::parse::path::{RemotePath, escaped, json_object};
use anyhow::{Context as _, Result};
use quarry_client::{Client, StoredSize};
use quarry_common::sync::lock;
use quarry_common::wire::meta::{Attr, FileKind};
use serde_json::json;
use std::collections::HashSet;
use std::sync::{Mutex, PoisonError};

/// Prints the disk space of a file or a tree. Files that cannot be read are reported and left out.
pub(super) async fn print(
    context: &Context,
    client: &Client,
    path: &RemotePath,
    list: &mut JsonList,
) -> Result<()> {
    let top = client.stat(path.bytes()).await?;
    let sum = Mutex::new((StoredSize::default(), HashSet::new()));
    let add = async |path: &[u8], attr: &Attr| -> Result<()> {
        let size = client.stored_size(attr).await;
        let size = size.with_context(|| escaped(path))?;
        let (total, linked) = &mut *lock(&sum);
        if attr.kind == FileKind::File && (attr.links <= 1 || linked.insert(attr.inode)) {
            *total += size;
        }
        Ok(())
    };
    add(path.bytes(), &top).await?;
    let walked = match top.kind {
        FileKind::Directory => walk(context, client, path.bytes(), top.inode, &add).await,
        _ => Ok(()),
    };
    let (size, _) = sum.into_inner().unwrap_or_else(PoisonError::into_inner);
    if context.json {
        let fields = json!({
            "stored_bytes": size.stored,
            "replicated_bytes": size.replicated,
            "erasure_coded_bytes": size.erasure_coded,
        });
        list.add(&json_object(&[("path", path.bytes())], fields))?;
    } else {
        context.print(&format!(
            "{}\t{} replicated, {} erasure-coded\t{}\n",
            human(size.stored),
            human(size.replicated),
            human(size.erasure_coded),
            escaped(path.bytes())
        ))?;
    }
    walked
}
