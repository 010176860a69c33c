//! `quarry group`: manages named groups and their members.

use super::user::{name, report};
use crate::context::Context;
use crate::output::table::Table;
use anyhow::{Context as _, Result};
use clap::Subcommand;
use quarry_client::Client;
use quarry_common::ids::Gid;
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::{ADMIN_GROUP, Accounts, GATEWAY_GROUP};
use serde_json::{Value, json};

/// Manage the cluster's groups
///
/// Two groups are built in and have no gid. Members of quarry-admin have full access and
/// manage the cluster. Members of quarry-gateway may act for ordinary users.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Group {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Add a group
    Add {
        /// Group name: 1 to 64 characters from A-Z a-z 0-9 . _ -
        #[arg(value_parser = name)]
        name: String,
        /// Group id; users that already have it become members [default: the gid of the local
        /// group with this name, or the first unused gid from 10000]
        #[arg(long)]
        gid: Option<Gid>,
    },
    /// List all groups with their members
    List,
    /// Remove a group and all memberships in it; files keep its gid
    Remove {
        /// Group name
        #[arg(value_parser = name)]
        name: String,
    },
    /// Add users to a group, with immediate effect
    AddMember(Members),
    /// Remove users from a group, with immediate effect
    RemoveMember(Members),
}

#[derive(Debug, clap::Args)]
struct Members {
    /// Group name
    #[arg(value_parser = name)]
    group: String,
    /// User names
    #[arg(value_name = "USER", required = true, value_delimiter = ',', value_parser = name)]
    users: Vec<String>,
}

impl Group {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let run = async |client: &Client| self.action.run(context, client).await;
        context.with_client(run).await
    }
}

impl Action {
    async fn run(&self, context: &Context, client: &Client) -> Result<()> {
        let before = client.accounts().await?;
        match self {
            Action::List => list(context, &before),
            Action::Add { name, gid } => {
                let local = || crate::os::account::gid_of(name);
                let gid = gid.or_else(|| local().filter(|gid| before.is_unused(*gid)));
                client.add_group(name, gid).await?;
                let added = Listed::find(&client.accounts().await?, name)?;
                report(context, &added.json(), &format!("added {}", added.text()))
            }
            Action::Remove { name } => {
                client.remove_group(name).await?;
                let removed = Listed::find(&before, name)?;
                let text = format!("removed {}; files keep its gid", removed.title());
                report(context, &removed.json(), &text)
            }
            Action::AddMember(Members { group, users }) => {
                client.add_members(group, users).await?;
                let changed = Listed::find(&client.accounts().await?, group)?;
                report(context, &changed.json(), &changed.text())
            }
            Action::RemoveMember(Members { group, users }) => {
                client.remove_members(group, users).await?;
                let changed = Listed::find(&client.accounts().await?, group)?;
                report(context, &changed.json(), &changed.text())
            }
        }
    }
}

/// A group with its members.
struct Listed {
    name: String,
    /// `None` for a built-in group.
    gid: Option<Gid>,
    members: Vec<String>,
}

impl Listed {
    fn all(accounts: &Accounts) -> Vec<Listed> {
        let listed = |name: &str, gid, is_member: &dyn Fn(&User) -> bool| {
            let members = accounts.users.iter().filter(|user| is_member(user));
            Listed {
                name: name.to_owned(),
                gid,
                members: members.map(|user| user.name.clone()).collect(),
            }
        };
        let named = accounts.groups.iter().map(|group| {
            let gid = group.gid;
            listed(&group.name, Some(gid), &|user| user.gids.contains(&gid))
        });
        let built_in = [
            listed(ADMIN_GROUP, None, &|user| user.admin),
            listed(GATEWAY_GROUP, None, &|user| accounts.is_gateway(&user.name)),
        ];
        named.chain(built_in).collect()
    }

    fn find(accounts: &Accounts, name: &str) -> Result<Listed> {
        let mut all = Listed::all(accounts).into_iter();
        all.find(|group| group.name == name).with_context(|| {
            format!(
                "another admin changed group '{name}' at the same time: see 'quarry group list'"
            )
        })
    }

    fn title(&self) -> String {
        match self.gid {
            Some(gid) => format!("group {} (gid {gid})", self.name),
            None => format!("group {}", self.name),
        }
    }

    fn text(&self) -> String {
        if self.members.is_empty() {
            format!("{}: no members", self.title())
        } else {
            format!("{}: {}", self.title(), self.members.join(", "))
        }
    }

    fn json(&self) -> Value {
        json!({ "name": self.name, "gid": self.gid, "members": self.members })
    }
}

fn list(context: &Context, accounts: &Accounts) -> Result<()> {
    let groups = Listed::all(accounts);
    if context.json {
        return context.print_json(&groups.iter().map(Listed::json).collect());
    }
    let mut table = Table::new(&["name", "gid", "members"], &[1]);
    for group in groups {
        let gid = group.gid.map_or("-".to_owned(), |gid| gid.to_string());
        table.row(vec![group.name, gid, group.members.join(",")]);
    }
    context.print(&table.text())
}
