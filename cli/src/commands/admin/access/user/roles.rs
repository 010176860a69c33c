//! `quarry user superuser`, `proxy` and `roles`: the rights that an admin grants to ordinary users.

use super::{name, report, show};
use crate::context::Context;
use anyhow::{Context as _, Result, bail};
use quarry_client::{Client, escaped};
use quarry_common::ids::{InodeId, Uid};
use quarry_common::wire::meta::account::AccountChange;
use quarry_common::wire::meta::roles::ProxyRule;
use quarry_common::wire::meta::{FileKind, Read, ReadReply, View};
use serde_json::json;
use std::net::IpAddr;

/// Make a user the superuser of directories
///
/// In and below them, the user may read, change and chown everything, and set
/// quotas. The user cannot administer the cluster. This replaces the user's
/// earlier directories.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Superuser {
    /// User name
    #[arg(value_parser = name)]
    name: String,
    /// Absolute paths of the directories
    #[arg(value_name = "DIR", required_unless_present = "remove")]
    dirs: Vec<String>,
    /// Withdraw the role
    #[arg(long, conflicts_with = "dirs")]
    remove: bool,
}

/// Let a service, such as Hive, impersonate users at HDFS gateways
///
/// Admins are never impersonated, and a superuser only if --user names it. This
/// replaces the service's earlier rule, and ends its tokens for users who are no
/// longer allowed. --remove, or a narrower --from, ends all tokens it has obtained
/// for others.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment, group = clap::ArgGroup::new("whom").required(true).multiple(true))]
pub struct Proxy {
    /// User name of the service
    #[arg(value_parser = name)]
    name: String,
    /// Allow these users
    #[arg(long = "user", value_name = "NAME", value_delimiter = ',', value_parser = name, group = "whom")]
    users: Vec<String>,
    /// Allow the members of these groups
    #[arg(long = "group", value_name = "NAME", value_delimiter = ',', value_parser = name, group = "whom")]
    groups: Vec<String>,
    /// Allow every ordinary user
    #[arg(long, group = "whom")]
    everyone: bool,
    /// Allow it only from these networks, such as 10.0.0.0/24 [default: from anywhere]
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', value_parser = network)]
    from: Vec<String>,
    /// Remove the rule
    #[arg(long, group = "whom", conflicts_with_all = ["users", "groups", "everyone", "from"])]
    remove: bool,
}

fn network(text: &str) -> Result<String, &'static str> {
    let text = quarry_common::typed::clean(text);
    let (address, len) = text.split_once('/').unwrap_or((&text, "0"));
    match (
        address
            .parse::<IpAddr>()
            .map(|address| address.to_canonical()),
        len.parse::<u8>(),
    ) {
        (Ok(IpAddr::V4(_)), Ok(..=32)) | (Ok(IpAddr::V6(_)), Ok(..=128)) => Ok(text.to_string()),
        _ => Err("expected an IP address with an optional prefix length, such as 10.0.0.0/8"),
    }
}

impl Superuser {
    pub async fn run(self, context: &Context, client: &Client) -> Result<()> {
        let mut dirs = Vec::new();
        for path in &self.dirs {
            match client.stat(path.as_bytes()).await? {
                attr if attr.kind == FileKind::Directory => dirs.push(attr.inode),
                _ => bail!("{path} is not a directory"),
            }
        }
        client
            .change_accounts(AccountChange::SetSuperuser {
                user: self.name,
                dirs,
            })
            .await?;
        list(context, client).await
    }
}

impl Proxy {
    pub async fn run(self, context: &Context, client: &Client) -> Result<()> {
        let accounts = client.accounts().await?;
        let mut rule = ProxyRule {
            everyone: self.everyone,
            networks: self.from,
            ..ProxyRule::default()
        };
        for name in &self.users {
            match show::find(&accounts, name)? {
                user if user.admin => bail!("'{name}' is an admin, whom nobody may impersonate"),
                user => rule.users.push(user.uid),
            }
        }
        for name in &self.groups {
            let group = accounts.groups.iter().find(|group| group.name == *name);
            rule.groups.push(
                group
                    .with_context(|| {
                        format!("there is no group '{name}': 'quarry group list' lists them")
                    })?
                    .gid,
            );
        }
        let rule = (!self.remove).then_some(rule);
        client
            .change_accounts(AccountChange::SetProxy {
                user: self.name,
                rule,
            })
            .await?;
        list(context, client).await
    }
}

/// The path of a directory, or its inode if it was removed or is out of reach.
pub async fn path_of(client: &Client, dir: InodeId) -> Result<String> {
    let read = Read::Paths {
        view: View::Live,
        base: InodeId::ROOT,
        inodes: vec![dir],
    };
    if let ReadReply::Paths(paths) = client.read(read).await?
        && let [Ok(path)] = &paths[..]
    {
        return Ok(format!("/{}", escaped(path)));
    }
    Ok(dir.to_string())
}

/// Prints all roles.
pub async fn list(context: &Context, client: &Client) -> Result<()> {
    let registry = client.registry().await?;
    let accounts = &registry.accounts;
    let user = |uid: &Uid| {
        accounts
            .users
            .iter()
            .find(|user| user.uid == *uid)
            .map_or(uid.to_string(), |user| user.name.clone())
    };
    let mut lines = Vec::new();
    let mut superusers = Vec::new();
    let mut proxies = Vec::new();
    for (uid, dirs) in &registry.roles.superusers {
        let mut paths = Vec::new();
        for dir in dirs {
            paths.push(path_of(client, *dir).await?);
        }
        lines.push(format!(
            "{} is the superuser of {}",
            user(uid),
            paths.join(", ")
        ));
        superusers.push(json!({ "name": user(uid), "dirs": paths }));
    }
    for (uid, rule) in &registry.roles.proxies {
        let users: Vec<_> = rule.users.iter().map(user).collect();
        let groups: Vec<_> = rule
            .groups
            .iter()
            .map(|gid| {
                accounts
                    .group_of(*gid)
                    .map_or(gid.to_string(), |group| group.name.clone())
            })
            .collect();
        let mut whom = users.clone();
        whom.extend(groups.iter().map(|group| format!("the group {group}")));
        whom.extend(rule.everyone.then(|| "every ordinary user".to_owned()));
        let from = if rule.networks.is_empty() {
            "anywhere".to_owned()
        } else {
            rule.networks.join(", ")
        };
        lines.push(format!(
            "{} may impersonate {} from {from}",
            user(uid),
            whom.join(", ")
        ));
        proxies.push(json!({
            "name": user(uid),
            "users": users,
            "groups": groups,
            "everyone": rule.everyone,
            "from": rule.networks,
        }));
    }
    if lines.is_empty() {
        lines.push("there are no superusers and no proxy users".to_owned());
    }
    report(
        context,
        &json!({ "superusers": superusers, "proxies": proxies }),
        &lines.join("\n"),
    )
}
