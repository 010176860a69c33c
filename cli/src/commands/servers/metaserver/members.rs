//! `quarry metaserver add`, `remove`, `transfer-leader` and `status`: changes and shows the Raft group.

use crate::context::Context;
use crate::output::table::Table;
use anyhow::{Result, bail};
use quarry_admin::status::Role;
use quarry_client::Client;
use quarry_command::parse::address::{Address, METASERVER_PORT};
use quarry_common::ids::ServerId;
use quarry_common::note;
use quarry_common::wire::meta::MetaserverStatus;
use quarry_deploy::server::config_dir::{MetaserverFiles, metaservers_toml};
use serde_json::{Value, json};
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct Add {
    /// Address of the new metaserver (default port 7410)
    #[arg(value_name = "HOST:PORT")]
    address: String,
    /// Directory to create for the new metaserver's files; must not exist yet
    #[arg(long, value_name = "DIR", value_parser = crate::parse::local::parser())]
    out: PathBuf,
}

#[derive(Debug, clap::Args)]
pub struct Remove {
    /// Metaserver id, as shown by 'quarry metaserver status'
    #[arg(value_name = "ID", value_parser = number)]
    id: ServerId,
}

#[derive(Debug, clap::Args)]
pub struct Status {}

#[derive(Debug, clap::Args)]
pub struct TransferLeader {
    /// Id of the new leader, as shown by 'quarry metaserver status' [default: the follower with the longest log]
    #[arg(value_name = "ID", value_parser = number)]
    id: Option<ServerId>,
}

impl TransferLeader {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails, or the metaserver cannot take over.
    pub async fn run(self, context: &Context) -> Result<()> {
        let id = self.id;
        let ask = async |client: &Client| {
            let before = client
                .metaservers()
                .await?
                .into_iter()
                .find(|one| one.leads);
            Ok((before.map(|one| one.id), client.transfer_leader(id).await?))
        };
        let (before, leader) = context.with_client(ask).await?;
        match (context.json, before == Some(leader)) {
            (true, _) => context.print_json(&json!({ "leader": leader, "previous": before })),
            (false, true) => context.print(&format!("metaserver {leader} is already the leader\n")),
            (false, false) => context.print(&format!("metaserver {leader} is now the leader\n")),
        }
    }
}

/// Parses a metaserver id: `3`, `metaserver 3`, `metaserver-3` or `meta-3`.
fn number(text: &str) -> Result<ServerId, String> {
    let cleaned = quarry_common::typed::clean(text).to_lowercase();
    let after_word = ["metaserver", "meta"]
        .iter()
        .find_map(|word| cleaned.strip_prefix(word));
    let digits = after_word.map_or(&*cleaned, |rest| rest.trim_start_matches([' ', '-', '_']));
    let number = digits.parse().map(ServerId);
    number.map_err(|_| {
        format!("invalid metaserver id '{text}': list the ids with 'quarry metaserver status'")
    })
}

impl Add {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails, or the output directory exists or cannot be written.
    pub async fn run(self, context: &Context) -> Result<()> {
        let address = Address::parse(&self.address, METASERVER_PORT)?;
        // Check first, so that the cluster does not invite a metaserver whose files cannot be
        // written.
        if self.out.exists() {
            bail!(
                "{} already exists: choose another directory with --out",
                self.out.display()
            );
        }
        // Only a warning: the name may resolve on the servers but not here.
        let lookup_error = tokio::net::lookup_host(address.text()).await.err();
        let ask = async |client: &Client| {
            let settings = client.settings().await?;
            Ok((client.add_metaserver(address.text()).await?, settings))
        };
        let (new, settings) = context.with_client(ask).await?;
        let files = MetaserverFiles {
            identity: &new.identity,
            authority: &new.authority,
            address: &address,
            seed: None,
            metaservers: &new.metaservers,
            doom_grace_seconds: Some(settings.doom_grace_seconds),
            out_after_seconds: Some(settings.out_after_seconds),
        };
        files.write(&self.out).map_err(|error| {
            error.context(format!(
                "metaserver {id} was invited, but its files could not be written (undo with \
                 'quarry metaserver remove {id}')",
                id = new.id
            ))
        })?;
        let dir = self.out.display();
        context.print(&format!(
            "metaserver {id} is invited; copy {dir} to its machine and run this in that directory:\n  \
             quarry metaserver run --config metaserver.toml\n\
             'quarry metaserver status' shows when it has become a voter\n",
            id = new.id
        ))?;
        if let Some(error) = lookup_error {
            note!(
                "quarry: {}: warning: cannot resolve {} on this machine ({error}): the other \
                 metaservers must be able to; if the address is wrong, undo with 'quarry \
                 metaserver remove {}'",
                context.command,
                address.text(),
                new.id
            );
        }
        Ok(())
    }
}

impl Remove {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let id = self.id;
        let ask = async |client: &Client| {
            client.remove_metaserver(id).await?;
            context.print(&format!(
                "metaserver {id} is removed: stop its process and delete its directory\n"
            ))?;
            Ok(client.metaservers().await?)
        };
        let left = context.with_client(ask).await?;
        let left = left.into_iter().filter(|metaserver| metaserver.votes);
        let left: Vec<_> = left.map(|there| (there.id, there.address)).collect();
        if left.len() < 3 {
            note!(
                "quarry: warning: the cluster tolerates no loss of a metaserver until it has three ('quarry metaserver add')"
            );
        }
        context.print(&format!(
            "update any dataserver.toml that lists none of the remaining metaservers (clients warn if their file needs an update):\n  \
             metaservers = {}\n",
            metaservers_toml(&left)
        ))
    }
}

impl Status {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let ask = async |client: &Client| Ok(client.metaservers().await?);
        let metaservers = context.ask(ask).await;
        let metaservers = metaservers.map_err(|error| context.report_no_leader(error))?;
        if context.json {
            context.print_json(&metaservers.iter().map(json).collect())
        } else {
            context.print(&text(&metaservers))
        }
    }
}

/// The number of entries in the leader's log that this metaserver has not applied yet.
fn lag(metaserver: &MetaserverStatus, all: &[MetaserverStatus]) -> Option<u64> {
    let applied = metaserver
        .standing
        .as_ref()?
        .applied
        .map_or(0, |last| last + 1);
    let leader = all.iter().find(|other| other.leads)?.standing.as_ref()?;
    Some(
        leader
            .last_log
            .map_or(0, |last| last + 1)
            .saturating_sub(applied),
    )
}

fn text(metaservers: &[MetaserverStatus]) -> String {
    let mut table = Table::new(
        &[
            "metaserver",
            "address",
            "role",
            "term",
            "last log",
            "applied",
            "lag",
            "snapshot",
        ],
        &[0, 3, 4, 5, 6, 7],
    );
    let shown = |number: Option<u64>| number.map_or("-".to_owned(), |number| number.to_string());
    for metaserver in metaservers {
        let standing = metaserver.standing.as_ref();
        table.row(vec![
            metaserver.id.to_string(),
            metaserver.address.clone(),
            Role::of(metaserver).label().to_owned(),
            shown(standing.map(|standing| standing.term)),
            shown(standing.and_then(|standing| standing.last_log)),
            shown(standing.and_then(|standing| standing.applied)),
            shown(lag(metaserver, metaservers)),
            shown(standing.and_then(|standing| standing.snapshot)),
        ]);
    }
    table.text()
}

fn json(metaserver: &MetaserverStatus) -> Value {
    let standing = metaserver.standing.as_ref();
    json!({
        "server": metaserver.id,
        "address": metaserver.address,
        "role": Role::of(metaserver),
        "rebuilding": Role::of(metaserver) == Role::Rebuilding,
        "votes": metaserver.votes,
        "leads": metaserver.leads,
        "answers": standing.is_some(),
        "term": standing.map(|standing| standing.term),
        "last_log": standing.and_then(|standing| standing.last_log),
        "applied": standing.and_then(|standing| standing.applied),
        "snapshot": standing.and_then(|standing| standing.snapshot),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::wire::meta::RaftProgress;

    fn metaserver(id: u32, standing: Option<RaftProgress>) -> MetaserverStatus {
        MetaserverStatus {
            id: ServerId(id),
            address: format!("meta-{id}:7410"),
            votes: id != 3,
            leads: id == 1,
            standing,
        }
    }

    #[test]
    fn table_shows_roles_and_lag() {
        let at = |last_log, applied| RaftProgress {
            term: 4,
            last_log: Some(last_log),
            applied: Some(applied),
            snapshot: None,
            is_new: false,
        };
        let all = [
            metaserver(1, Some(at(120, 119))),
            metaserver(2, None),
            metaserver(3, Some(at(100, 95))),
        ];
        let text = text(&all);
        let lines: Vec<&str> = text.lines().collect();
        assert!(
            lines[1].contains("leader") && lines[1].contains("120"),
            "{text}"
        );
        assert!(lines[2].contains("not responding"), "{text}");
        assert!(lines[3].contains("catching up"), "{text}");
        let roles = all.each_ref().map(|one| json(one)["role"].clone());
        assert_eq!(roles, ["leads", "does not answer", "catches up"]);
        assert_eq!(lag(&all[0], &all), Some(1));
        assert_eq!(lag(&all[1], &all), None);
        assert_eq!(lag(&all[2], &all), Some(25));
    }
}
