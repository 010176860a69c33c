//! Creates the home directories of imported users.

use anyhow::{Context as _, Result};
use quarry_client::Client;
use quarry_common::error::Code;
use quarry_common::note;
use quarry_common::wire::meta::account::Switch;
use quarry_common::wire::meta::{Caller, User};
use std::collections::HashMap;

/// Creates `/home/NAME` for each of `users` who lacks it, and returns their names.
///
/// # Errors
/// Cluster errors.
pub async fn create(client: &Client, users: &[&User], is_dry_run: bool) -> Result<Vec<String>> {
    let mut owners = HashMap::new();
    match client.stat(b"/home").await {
        Err(error) if error.code == Code::NotFound && is_dry_run => {}
        Err(error) if error.code == Code::NotFound => {
            client.mkdir(b"/home", 0o755).await?;
        }
        home => {
            let mut entries = client.list(home?.inode, true);
            while let Some(entry) = entries.next().await? {
                owners.insert(entry.name, entry.attr.map(|attr| attr.uid));
            }
        }
    }
    let mode = if client.is_on(Switch::PrivateHomes).await? { 0o700 } else { 0o755 };
    let mut created = Vec::new();
    for user in users {
        let path = format!("/home/{}", user.name);
        if let Some(owner) = owners.get(user.name.as_bytes()) {
            if *owner != Some(user.uid) {
                note!("{path} exists and belongs to another user: rename it, and run this again");
            }
            continue;
        }
        if !is_dry_run {
            // The directory has its owner from the start, so an interruption leaves nothing to repair.
            let owner = client.act_as(Caller {
                uid: user.uid,
                gids: user.gids.clone(),
                superuser: true,
                opened: Vec::new(),
            });
            let made = owner.mkdir(path.as_bytes(), mode).await;
            made.with_context(|| format!("cannot create the home of {}", user.name))?;
        }
        created.push(user.name.clone());
    }
    Ok(created)
}
