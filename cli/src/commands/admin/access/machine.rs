//! `quarry machine`: manages the identities of client machines.

use super::user::{ReservedFile, name, report, roles};
use crate::context::{Context, interruptible};
use crate::output::format::rfc3339;
use crate::output::table::Table;
use crate::parse::path::RemotePath;
use anyhow::{Context as _, Result, bail};
use clap::Subcommand;
use quarry_client::Client;
use quarry_common::identity::JoinToken;
use quarry_common::ids::InodeId;
use quarry_common::note;
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::account::AccountChange;
use quarry_common::wire::meta::machines::{self, Grant, MachineChange};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::Read;
use std::path::{Path, PathBuf};

/// Give client machines identities of their own, for mounts that users share
///
/// A machine acts for its local users by their uids, but only in the directories
/// that it was granted. It cannot administer the cluster. Its root, and the uids of
/// the cluster's admins, count as the user nobody unless --root is given.
///
///   quarry machine add lab-1 /home     # as an admin; prints a token
///   quarry machine join TOKEN          # on lab-1, as root
///   mount -t quarry -o allow_other /etc/quarry/machine.toml:/home /home
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Machine {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Add a machine, and print the token that enrols it
    Add(Rights),
    /// Replace a machine's directories and rights; it need not enrol again
    Set(Rights),
    /// Print a new token for a machine, in place of its earlier one
    Token(Named),
    /// Enrol this machine with a token, and write its client file
    Join {
        /// The output of 'quarry machine add', or - to read it from standard input
        token: String,
        /// The client file, which must not exist yet
        #[arg(long, value_name = "FILE", default_value = "/etc/quarry/machine.toml", value_parser = crate::parse::local::parser())]
        out: PathBuf,
    },
    /// List all machines
    List,
    /// Revoke a machine's client files and token; 'quarry machine token' enrols it again
    Revoke(Named),
    /// Revoke and remove a machine
    Remove(Named),
}

#[derive(Debug, clap::Args)]
struct Named {
    /// Machine name
    #[arg(value_parser = name)]
    name: String,
}

#[derive(Debug, clap::Args)]
struct Rights {
    /// Machine name, which no user has: 1 to 64 characters from A-Z a-z 0-9 . _ -
    #[arg(value_parser = name)]
    name: String,
    /// The directories that it may use; they stay granted when they are renamed
    #[arg(value_name = "DIR", required = true)]
    dirs: Vec<OsString>,
    /// Refuse all changes
    #[arg(long)]
    read_only: bool,
    /// Let its root do everything in those directories
    #[arg(long)]
    root: bool,
}

impl Rights {
    async fn grant(&self, client: &Client) -> Result<Grant> {
        let mut dirs = Vec::new();
        let mut above = BTreeSet::new();
        for path in RemotePath::parse_all(&self.dirs)? {
            let mut attr = client.stat(path.bytes()).await?;
            if attr.kind != FileKind::Directory {
                bail!("{} is not a directory", path.shown());
            }
            dirs.push(attr.inode);
            while attr.inode != InodeId::ROOT && above.insert(attr.parent) {
                attr = client.stat_inode(attr.parent).await?;
            }
        }
        Ok(Grant {
            dirs,
            above: above.into_iter().collect(),
            read_only: self.read_only,
            root: self.root,
        })
    }
}

impl Machine {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails, or the client file exists or cannot be written.
    pub async fn run(self, context: &Context) -> Result<()> {
        if let Action::Join { token, out } = &self.action {
            return join(context, token, out).await;
        }
        let run = async |client: &Client| self.action.run(context, client).await;
        context.with_client(run).await
    }
}

impl Action {
    async fn run(self, context: &Context, client: &Client) -> Result<()> {
        let change = async |name: &String, change| {
            let name = name.clone();
            (client.change_accounts(AccountChange::Machine { name, change })).await
        };
        match self {
            Action::Add(rights) => {
                change(
                    &rights.name,
                    MachineChange::Add(rights.grant(client).await?),
                )
                .await?;
                print_token(context, client, &rights.name).await
            }
            Action::Set(rights) => {
                change(
                    &rights.name,
                    MachineChange::SetGrant(rights.grant(client).await?),
                )
                .await?;
                list(context, client, Some(&rights.name)).await
            }
            Action::Token(Named { name }) => print_token(context, client, &name).await,
            Action::List | Action::Join { .. } => list(context, client, None).await,
            Action::Revoke(Named { name }) => {
                change(&name, MachineChange::Revoke).await?;
                let text = format!(
                    "revoked machine {name}; 'quarry machine token {name}' enrols it again"
                );
                report(context, &json!({ "name": name, "revoked": true }), &text)
            }
            Action::Remove(Named { name }) => {
                change(&name, MachineChange::Remove).await?;
                let text = format!("revoked and removed machine {name}");
                report(context, &json!({ "name": name, "removed": true }), &text)
            }
        }
    }
}

/// Only the token goes to standard output, so that a script can capture it.
async fn print_token(context: &Context, client: &Client, name: &str) -> Result<()> {
    let token = client.machine_token(name).await?;
    let expires_at = rfc3339(token.identity.credential().not_after.into());
    let json = json!({ "name": name, "token": token.to_text(), "expires_at": expires_at });
    report(context, &json, &token.to_text())?;
    note!(
        "This token enrols {name} once, until {expires_at}. Keep it secret. On that machine, run:"
    );
    note!("  quarry machine join TOKEN");
    Ok(())
}

async fn join(context: &Context, token: &str, out: &Path) -> Result<()> {
    let mut text = token.to_owned();
    if token == "-" {
        text.clear();
        std::io::stdin().take(1 << 16).read_to_string(&mut text)?;
    }
    let token: JoinToken = text.parse()?;
    let reserved = ReservedFile::reserve(Some(out.to_owned()))?;
    let file = interruptible(async { Ok(Client::enrol_machine(&token).await?) }).await?;
    let name = &file.user;
    file.save(out).with_context(|| {
        format!("cannot write the client file: try again with a token from 'quarry machine token {name}'")
    })?;
    reserved.keep();
    let text = format!(
        "enrolled as machine {name}; client file written to {}",
        out.display()
    );
    report(
        context,
        &json!({ "name": name, "client_file": out.to_string_lossy() }),
        &text,
    )
}

/// Describes a machine as JSON and as a row of [`table`].
pub async fn describe(
    client: &Client,
    machine: &machines::Machine,
) -> Result<(Value, Vec<String>)> {
    let grant = &machine.grant;
    let mut dirs = Vec::new();
    for dir in &grant.dirs {
        dirs.push(roles::path_of(client, *dir).await?);
    }
    let row = [
        machine.name.as_str(),
        if machine.is_enrolled { "yes" } else { "no" },
        if grant.read_only { "read-only" } else { "read-write" },
        if grant.root { "granted" } else { "squashed" },
        &dirs.join(", "),
    ];
    let json = json!({
        "name": machine.name,
        "enrolled": machine.is_enrolled,
        "read_only": grant.read_only,
        "root": grant.root,
        "dirs": dirs,
    });
    Ok((json, row.map(str::to_owned).into()))
}

/// An empty table of machines.
pub fn table() -> Table {
    Table::new(
        &["machine", "enrolled", "access", "root", "directories"],
        &[],
    )
}

async fn list(context: &Context, client: &Client, only: Option<&String>) -> Result<()> {
    let mut all = Vec::new();
    let mut table = table();
    for machine in client.machines().await? {
        if only.is_none_or(|name| *name == machine.name) {
            let (json, row) = describe(client, &machine).await?;
            all.push(json);
            table.row(row);
        }
    }
    report(context, &all.into(), table.text().trim_end())
}
