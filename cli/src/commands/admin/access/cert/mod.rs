//! `quarry cert`: lists expiry dates, and issues certificates and replaces the CA offline.

mod addresses;
mod issue;
mod replace;
mod status;

use crate::context::Context;
use anyhow::Result;
use clap::Subcommand;

/// Show when certificates expire, issue one offline, or replace the CA
#[derive(Debug, clap::Args)]
pub struct Cert {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List when the certificates of the CA, the servers and the users expire
    ///
    /// Servers, commands and mounts renew their certificates at two thirds of their
    /// life. If the cluster cannot be asked, this shows only the client file's
    /// certificates and exits with code 1.
    #[command(verbatim_doc_comment)]
    Status,
    /// Issue a certificate from the CA's key, without contacting the cluster
    ///
    /// Use this for a dataserver whose certificate has expired, or for an admin whose
    /// client file has expired, was lost or was revoked. The CA's key is the file
    /// authority.pem of any metaserver.
    ///
    /// If the output file exists, it must belong to the same server or user, and only
    /// its identity is replaced. A running server picks that up within seconds.
    ///
    /// Examples:
    ///   quarry cert issue --authority authority.pem --dataserver 3 --out identity.pem
    ///   quarry cert issue --config metaserver.toml --user anna --out client.toml
    #[command(verbatim_doc_comment)]
    Issue(issue::Issue),
    /// Create a new CA for a cluster whose CA key was stolen
    ///
    /// This only writes a file. Stop all servers, install it as authority.pem on every
    /// metaserver, and issue all identities again. When the cluster starts, it refuses
    /// all earlier certificates, access keys and tokens. Follow the runbook
    /// docs/runbooks/stolen-key.md.
    #[command(verbatim_doc_comment)]
    ReplaceCa(replace::ReplaceCa),
}

impl Cert {
    /// Runs the command.
    ///
    /// # Errors
    /// The cluster cannot be asked, or a file is unusable.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Status => Box::pin(status::run(context)).await,
            Action::Issue(issue) => issue.run(context),
            Action::ReplaceCa(replace) => replace.run(context),
        }
    }
}
