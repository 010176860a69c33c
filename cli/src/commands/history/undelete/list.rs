//! `quarry undelete list`: shows the deleted entries that can be restored.

use crate::commands::files::inspect::ls::{JsonList, attr_json};
use crate::commands::for_each;
use crate::context::Context;
use crate::files::glob::expand;
use crate::files::walk::walk;
use crate::output::format::{human, kind_letter, local, rfc3339};
use crate::output::table::Table;
use crate::parse::path::{RemotePath, escaped, join, json_object};
use anyhow::Result;
use quarry_client::Client;
use quarry_common::note;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind, Removed};
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};

/// Lists the entries deleted from each directory, at or after `since` if that is given.
pub async fn list(
    context: &Context,
    paths: &[RemotePath],
    recursive: bool,
    since: Option<Nanos>,
) -> Result<()> {
    let json = RefCell::new(JsonList::new(context.json));
    let done = context
        .with_client(async |client: &Client| {
            for_each(context, &expand(client, paths).await?, async |path| {
                let found = Cell::new(false);
                let show = async |dir: &[u8], mut removed: Vec<Removed>| {
                    removed.retain(|one| since.is_none_or(|since| one.removed_at() >= since));
                    found.set(found.get() || !removed.is_empty());
                    if context.json {
                        let mut json = json.borrow_mut();
                        return removed
                            .iter()
                            .try_for_each(|one| json.add(&value(dir, one)));
                    }
                    if removed.is_empty() {
                        Ok(())
                    } else {
                        context.print(&format!("{}\n{}", escaped(dir), text(&removed)))
                    }
                };
                show(path.bytes(), client.removed(path.bytes()).await?).await?;
                if recursive {
                    let below = async |dir: &[u8], attr: &Attr| match attr.kind {
                        FileKind::Directory => show(dir, client.removed(dir).await?).await,
                        _ => Ok(()),
                    };
                    let top = client.stat(path.bytes()).await?.inode;
                    walk(context, client, path.bytes(), top, &below).await?;
                }
                if !found.get() && !context.json {
                    let hint = if recursive { "" } else { "; use -R to include subdirectories" };
                    note!("{}: no deleted files to restore{hint}", path.shown());
                }
                Ok(())
            })
            .await
        })
        .await;
    json.into_inner().end()?;
    done
}

fn text(removed: &[Removed]) -> String {
    let mut table = Table::new(&["removed", "until", "", "size", "number", "name"], &[3, 4]);
    for one in removed {
        let size = match one.attr.kind {
            FileKind::Directory => String::new(),
            _ => human(one.attr.size),
        };
        table.row(vec![
            local(one.removed_at()),
            local(one.until),
            kind_letter(one.attr.kind).into(),
            size,
            one.at.to_string(),
            escaped(&one.name),
        ]);
    }
    table.text()
}

fn value(dir: &[u8], one: &Removed) -> Value {
    let path = join(dir, &one.name);
    let fields = json!({
        "number": one.at,
        "removed": rfc3339(one.removed_at()),
        "until": rfc3339(one.until),
        "was": attr_json(&path, &one.attr, None),
    });
    json_object(&[("path", &path)], fields)
}
