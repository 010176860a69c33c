//! `quarry user sync`: imports users and groups from this machine's directory service, or from another cluster.

mod cluster;
mod nss;
mod plan;

use super::{name, report};
use crate::context::Context;
use anyhow::{Result, ensure};
use plan::Plan;
use quarry_client::Client;
use quarry_common::note;
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::AccountChange;
use serde_json::json;

/// A request has at most this many groups, or users of about this many bytes.
const BATCH_GROUPS_MAX: usize = 5_000;
const BATCH_LEN: usize = 256 << 10;

/// Import users and their groups from LDAP or another NSS source, or from a cluster
///
/// Users keep their uids and gids, and get neither a home directory nor a client
/// file. Run it periodically, always with all the groups. If a lookup fails,
/// nobody is removed and nobody loses a group.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Import {
    /// Import the members of this group, as 'getent group' knows it; repeat for more groups
    #[arg(long = "group", value_name = "NAME", value_delimiter = ',', value_parser = name, required_unless_present = "from")]
    groups: Vec<String>,
    /// Also check whether these users are members, for a directory that does not list them
    #[arg(long = "user", value_name = "NAME", value_delimiter = ',', value_parser = name, conflicts_with = "from")]
    users: Vec<String>,
    /// Import the ordinary users and the access keys of the cluster with this admin's client file
    #[arg(long, value_name = "CLIENT_FILE", conflicts_with = "groups")]
    from: Option<std::path::PathBuf>,
    /// Also remove imported users who are no longer members, and keys that --from does not have
    #[arg(long)]
    remove: bool,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
}

impl Import {
    pub async fn run(self, context: &Context, client: &Client) -> Result<()> {
        let (registry, groups, named) = (client.registry().await?, self.groups, self.users);
        let origin = match &self.from {
            Some(file) => Some(Box::pin(cluster::Origin::read(file, client)).await?),
            None => None,
        };
        let given = origin.as_ref().map(cluster::Origin::found);
        let compare = move || -> Result<_> {
            let look_up = || nss::look_up(&groups, &named, &registry);
            let found = given.map_or_else(look_up, Ok)?;
            Ok((Plan::new(&registry, &found), found, registry.accounts.users))
        };
        let (plan, found, users) = tokio::task::spawn_blocking(compare).await??;
        let failures = [&found.failures[..], &found.gaps].concat();
        let removed = if self.remove { &plan.absent[..] } else { &[] };
        let [new_keys, mut old_keys] = match &origin {
            Some(origin) => {
                origin
                    .key_changes(client, &[&users[..], &plan.added].concat())
                    .await?
            }
            None => Default::default(),
        };
        old_keys.retain(|_| self.remove);
        let keys = origin.map_or_else(String::new, |_| {
            format!(
                "; access keys: {} added, {} removed",
                new_keys.len(),
                old_keys.len()
            )
        });
        if !self.dry_run {
            import(client, &plan).await?;
            for change in old_keys.iter().chain(&new_keys) {
                client.change_accounts(change.clone()).await?;
            }
            for name in removed {
                client.remove_user(name).await?;
            }
        }
        plan.skipped
            .iter()
            .for_each(|reason| note!("skipped {reason}"));
        failures.iter().for_each(|failure| note!("{failure}"));
        if removed.len() < plan.absent.len() {
            note!(
                "no longer members (--remove removes them): {}",
                plan.absent.join(", ")
            );
        }
        let names = |users: &[User]| {
            users
                .iter()
                .map(|user| user.name.clone())
                .collect::<Vec<_>>()
        };
        let json = json!({
            "added": names(&plan.added),
            "updated": names(&plan.updated),
            "absent": plan.absent,
            "removed": removed,
            "groups": plan.groups,
            "keys_added": new_keys.len(),
            "keys_removed": old_keys.len(),
            "skipped": plan.skipped,
            "failures": failures,
        });
        let start = if self.dry_run { "dry run; " } else { "" };
        let (added, updated, removed, groups) = (
            plan.added.len(),
            plan.updated.len(),
            removed.len(),
            plan.groups.len(),
        );
        report(
            context,
            &json,
            &format!(
                "{start}users: {added} added, {updated} updated, {removed} removed; groups: {groups} added{keys}"
            ),
        )?;
        ensure!(
            found.failures.is_empty(),
            "some lookups have failed, so nobody was removed"
        );
        ensure!(
            found.gaps.is_empty(),
            "the known users are up to date, but members may be missing"
        );
        Ok(())
    }
}

async fn import(client: &Client, plan: &Plan) -> Result<()> {
    let send = |groups, users| client.change_accounts(AccountChange::Import { groups, users });
    for groups in plan.groups.chunks(BATCH_GROUPS_MAX) {
        send(groups.to_vec(), Vec::new()).await?;
    }
    let mut rest = plan.added.iter().chain(&plan.updated).peekable();
    while rest.peek().is_some() {
        let (mut users, mut len) = (Vec::new(), 0);
        while len < BATCH_LEN
            && let Some(user) = rest.next()
        {
            len += quarry_common::codec::encode(user).len();
            users.push(user.clone());
        }
        send(Vec::new(), users).await?;
    }
    Ok(())
}
