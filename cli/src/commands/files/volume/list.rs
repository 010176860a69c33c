//! `quarry volume list`.

use super::{is_read_only, json_of};
use crate::context::Context;
use crate::output::format::{human, local};
use crate::output::table::Table;
use crate::parse::path::{RemotePath, escaped};
use anyhow::Result;
use quarry_client::Client;
use quarry_common::Code;
use quarry_common::wire::meta::{Attr, View};
use serde_json::Value;

struct Row {
    path: Vec<u8>,
    attr: Attr,
    is_in_use: bool,
}

/// Prints the volumes at or below `path`.
pub(super) async fn run(context: &Context, path: &RemotePath) -> Result<()> {
    let work = async |client: &Client| find(client, path).await;
    let rows = context.with_client(work).await?;
    if context.json {
        let object = |row: &Row| {
            let mut object = json_of(&row.path, &row.attr);
            object["in_use"] = row.is_in_use.into();
            object
        };
        return context.print_json(&rows.iter().map(object).collect::<Value>());
    }
    if rows.is_empty() {
        return context.print(&format!(
            "No volumes in {}. Create one with 'quarry volume create PATH --size SIZE'.\n",
            path.shown()
        ));
    }
    let mut table = Table::new(&["volume", "size", "stored", "state", "modified"], &[1, 2]);
    for row in &rows {
        let state = match (row.is_in_use, is_read_only(&row.attr)) {
            (true, _) => "in use",
            (false, true) => "read-only",
            (false, false) => "available",
        };
        table.row(vec![
            escaped(&row.path),
            human(row.attr.size),
            human(row.attr.stored),
            state.to_owned(),
            local(row.attr.mtime),
        ]);
    }
    context.print(&table.text())
}

async fn find(client: &Client, path: &RemotePath) -> Result<Vec<Row>> {
    let client = client.for_path(path.bytes()).await?;
    let is_live = client.view() == View::Live;
    let mut rows = Vec::new();
    for (path, attr) in client.volumes(path.bytes(), usize::MAX).await? {
        let is_in_use = if is_live { client.is_volume_in_use(attr.inode).await } else { Ok(false) };
        match is_in_use {
            // It was removed after the listing.
            Err(error) if error.code == Code::Stale => {}
            is_in_use => rows.push(Row {
                path,
                attr,
                is_in_use: is_in_use?,
            }),
        }
    }
    Ok(rows)
}
