//! `quarry user sync`: imports users and groups from this machine's directory service, or from another cluster.

mod cluster;
mod grants;
mod homes;
mod nss;
mod plan;
mod site;
mod withdrawals;

use super::{name, report};
use crate::context::Context;
use anyhow::{Result, ensure};
use cluster::AccessChanges;
use plan::Plan;
use quarry_client::Client;
use quarry_common::error::Kind;
use quarry_common::ids::Uid;
use quarry_common::note;
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::AccountChange;
use serde_json::json;
use std::collections::HashSet;

/// A request has at most this many groups, or users of about this many bytes.
const BATCH_GROUPS_MAX: usize = 5_000;
const BATCH_LEN: usize = 256 << 10;

/// Import users and their groups from LDAP or another NSS source, or from a cluster
///
/// Users keep their uids and gids, and get no client file. Run it periodically,
/// always with all the groups. If a lookup fails, nobody is removed and nobody
/// loses a group.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Import {
    /// Import the members of this group, as 'getent group' knows it; repeat for more groups
    #[arg(long = "group", value_name = "NAME", value_delimiter = ',', value_parser = name, required_unless_present = "from")]
    groups: Vec<String>,
    /// Also check whether these users are members, for a directory that does not list them
    #[arg(long = "user", value_name = "NAME", value_delimiter = ',', value_parser = name, conflicts_with = "from")]
    users: Vec<String>,
    /// Import the ordinary users and the access keys of the cluster with this admin's client file, and repeat its
    /// revocations and withdrawals of roles
    #[arg(long, value_name = "CLIENT_FILE", conflicts_with = "groups")]
    from: Option<std::path::PathBuf>,
    /// Also remove imported users who are no longer members, and the users and keys that --from has lost
    #[arg(long)]
    remove: bool,
    /// Create /home/NAME for the members who lack it
    #[arg(long)]
    homes: bool,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
}

impl Import {
    pub async fn run(self, context: &Context, client: &Client) -> Result<()> {
        let registry = client.registry().await?;
        let groups = self.groups;
        let named = self.users;
        let origin = match &self.from {
            Some(file) => Some(Box::pin(cluster::Origin::read(file, client)).await?),
            None => None,
        };
        let given = origin.as_ref().map(cluster::Origin::found);
        let compare = move || -> Result<_> {
            let look_up = || nss::look_up(&groups, &named, &registry);
            let found = given.map_or_else(look_up, Ok)?;
            Ok((Plan::new(&registry, &found), found))
        };
        let (mut plan, found) = tokio::task::spawn_blocking(compare).await??;
        plan.skip_machines(client).await?;
        let access = match &origin {
            Some(origin) => {
                Box::pin(origin.complete(&mut plan, &client.file().user, self.remove)).await?
            }
            None => AccessChanges::default(),
        };
        let removed = if self.remove { &plan.absent[..] } else { &[] };
        let (keys_added, keys_removed) = (access.new_keys.len(), access.old_keys.len());
        let withdrawn: Vec<String> = access.withdrawals.iter().map(ToString::to_string).collect();
        let mut keys = origin.as_ref().map_or_else(String::new, |_| {
            format!("; access keys: {keys_added} added, {keys_removed} removed")
        });
        keys.extend(withdrawn.iter().flat_map(|one| ["\nwithdrawn: ", one]));
        if !self.dry_run {
            apply(client, &plan, access, removed).await?;
            if let Some(origin) = origin {
                Box::pin(origin.record(client)).await?;
            }
        }
        let mut homes = Vec::new();
        if self.homes {
            let known = client.accounts().await?.users;
            let ids = known.iter().chain(&plan.added);
            let ids: HashSet<_> = ids.map(|user| (&user.name, user.uid)).collect();
            let is_member = |user: &&User| {
                ids.contains(&(&user.name, user.uid))
                    && !found.former.contains(&user.uid)
                    && user.uid != Uid(0)
            };
            let members: Vec<&User> = found.users.iter().filter(is_member).collect();
            homes = Box::pin(homes::create(client, &members, self.dry_run)).await?;
            keys.insert_str(0, &format!("; homes: {} created", homes.len()));
        }
        let failures = [&found.failures[..], &found.gaps].concat();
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
            "homes": homes,
            "keys_added": keys_added,
            "keys_removed": keys_removed,
            "withdrawn": withdrawn,
            "skipped": plan.skipped,
            "failures": failures,
        });
        let start = if self.dry_run { "dry run; " } else { "" };
        let added = plan.added.len();
        let updated = plan.updated.len();
        let removed = removed.len();
        let groups = plan.groups.len();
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

/// Returns the first error, but a refused change does not prevent the withdrawals after it.
async fn apply(
    client: &Client,
    plan: &Plan,
    access: AccessChanges,
    removed: &[String],
) -> Result<()> {
    let mut done = import(client, plan).await;
    let mut changes = Vec::from_iter(access.withdrawals.into_iter().map(|one| one.change));
    changes.extend(access.old_keys);
    changes.extend(removed.iter().cloned().map(AccountChange::RemoveUser));
    changes.extend(access.new_keys);
    for change in changes {
        match client.change_accounts(change).await {
            Err(error) if matches!(error.kind(), Kind::Posix(_)) => {
                done = done.and(Err(error.into()))
            }
            changed => changed?,
        }
    }
    done
}

async fn import(client: &Client, plan: &Plan) -> Result<()> {
    let send = |groups, users| client.change_accounts(AccountChange::Import { groups, users });
    for groups in plan.groups.chunks(BATCH_GROUPS_MAX) {
        send(groups.to_vec(), Vec::new()).await?;
    }
    let mut rest = plan.added.iter().chain(&plan.updated).peekable();
    while rest.peek().is_some() {
        let mut users = Vec::new();
        let mut len = 0;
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
