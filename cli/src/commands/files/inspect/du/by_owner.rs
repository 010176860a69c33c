//! `quarry du --by-owner`: shows whose files fill a directory.

use crate::commands::files::inspect::ls::JsonList;
use crate::context::Context;
use crate::files::owners::Owners;
use crate::output::format::{counted, grouped, human};
use crate::output::table::Table;
use crate::parse::path::{RemotePath, json_object};
use anyhow::{Result, ensure};
use quarry_client::Client;
use serde_json::json;
use std::cmp::Reverse;

/// Prints the share of each owner, the largest first. Fails afterwards if directories were left out.
pub(super) async fn print(
    context: &Context,
    client: &Client,
    path: &RemotePath,
    list: &mut JsonList,
) -> Result<()> {
    let found = client.usage_by_owner(path.bytes()).await?;
    let names = Owners::of(client).await?;
    let mut shares = Vec::from_iter(found.shares);
    shares.sort_by_key(|(_, share)| Reverse(share.bytes));
    let mut table = Table::new(&["owner", "size", "files", "directories"], &[1, 2, 3]);
    let mut owners = Vec::new();
    for (uid, share) in shares {
        let user = names.user_name(uid);
        let bytes = share.bytes;
        let files = share.files;
        let directories = share.directories;
        owners.push(json!({ "uid": uid, "user": user, "bytes": bytes, "files": files, "directories": directories }));
        table.row(vec![
            user.unwrap_or(uid.to_string()),
            human(bytes),
            grouped(files),
            grouped(directories),
        ]);
    }
    if context.json {
        let fields = json!({ "owners": owners, "unreadable_directories": found.denied });
        list.add(&json_object(&[("path", path.bytes())], fields))?;
    } else {
        context.print(&format!("{}\n{}", path.shown(), table.text()))?;
    }
    let denied = counted(found.denied, "directory", "directories");
    ensure!(
        found.denied == 0,
        "{}: left out the contents of {denied} that you may not list",
        path.shown()
    );
    Ok(())
}
