//! `quarry gateway hdfs`: runs an HDFS gateway, and writes the files that its clients need.

mod config;
mod security;
mod serve;
mod token;
mod values;

use crate::context::Context;
use crate::context::runtime::run_client;
use anyhow::Result;
use clap::Subcommand;
use quarry_client::Client;

/// Serve Hadoop, Spark and other HDFS clients
///
/// Acts as NameNode and DataNode on one TCP port until SIGTERM or Ctrl-C. Run one
/// beside each dataserver, with the client file of a gateway user. All gateways
/// are active.
///
/// Clients log in with Kerberos (--keytab), a token file, or a name (--simple).
/// Their connections are encrypted only with --protection privacy.
///
/// Example:
///   quarry user add hdfs-gateway --gateway --out gateway.toml
///   quarry --cluster gateway.toml gateway hdfs --listen 10.0.0.5:8020
///   quarry gateway hdfs config --out hadoop-conf
///   quarry gateway hdfs token --out my.token
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, verbatim_doc_comment)]
pub struct Hdfs {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    serve: Box<serve::Serve>,
}

#[derive(Debug, Subcommand)]
enum Action {
    Config(config::Config),
    Token(token::Token),
}

impl Hdfs {
    /// Runs the command.
    pub fn run(self, context: &Context) -> Result<()> {
        match self.action {
            None => self.serve.run(context),
            Some(Action::Config(config)) => run_client(Box::pin(config.run(context))),
            Some(Action::Token(token)) => run_client(Box::pin(token.run(context))),
        }
    }
}

/// Returns the addresses of the running HDFS gateways, sorted.
async fn live_addresses(client: &Client) -> Result<Vec<String>> {
    let gateways = client.gateways().await?.into_iter();
    let ours = gateways.filter(|gateway| gateway.protocol == quarry_hdfs::PROTOCOL);
    Ok(distinct(ours.map(|gateway| gateway.address).collect()))
}

fn distinct(mut addresses: Vec<String>) -> Vec<String> {
    addresses.sort();
    addresses.dedup();
    addresses
}
