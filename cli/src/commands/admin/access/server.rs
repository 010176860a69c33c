//! `quarry server`: revokes a server's certificates.

use super::user::report;
use crate::context::Context;
use crate::error::UsageError;
use anyhow::Result;
use clap::Subcommand;
use quarry_client::Client;
use quarry_common::identity::Role;
use quarry_common::ids::ServerId;
use serde_json::json;

const AUTHORITY_WARNING: &str = "every metaserver holds the private key of the cluster's certificate authority, and \
    that key cannot be revoked. Erase the machine's disks. If somebody else may have read them, they can issue any \
    certificate: create a new cluster and restore a backup into it";

/// Revoke servers
#[derive(Debug, clap::Args)]
pub struct Server {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Revoke a server's certificates, and disconnect it from all other servers
    ///
    /// A dataserver goes down at once, and its data is rebuilt elsewhere when it is out.
    /// A metaserver is removed from the Raft group first. Its copy of the certificate
    /// authority's key cannot be revoked.
    #[command(verbatim_doc_comment)]
    Revoke {
        /// The server, such as 'dataserver 3', 'dataserver-3' or 'metaserver 2'
        #[arg(value_name = "SERVER", required = true, num_args = 1..=2)]
        server: Vec<String>,
        /// Revoke it even if the cluster does not know it, or if some data would have no
        /// replica that is up
        #[arg(long)]
        force: bool,
    },
}

impl Server {
    /// Runs the command.
    ///
    /// # Errors
    /// The server is not named correctly, or a request fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let Action::Revoke { server, force } = self.action;
        let (role, id) = parse(&server.join(" "))?;
        let revoke = async |client: &Client| match role {
            Role::Metaserver => Ok(client.revoke_metaserver(id, force).await?),
            _ => Ok(client.revoke_dataserver(id, force).await?),
        };
        context.with_client(revoke).await?;
        let warning = (role == Role::Metaserver).then_some(AUTHORITY_WARNING);
        let text = match warning {
            Some(warning) => format!(
                "metaserver {id} is revoked and no longer in the Raft group\nwarning: {warning}"
            ),
            None => format!(
                "dataserver {id} is revoked and down; 'quarry status' shows when its data is rebuilt elsewhere"
            ),
        };
        let json = json!({ "role": role.as_str(), "id": id, "revoked": true, "warning": warning });
        report(context, &json, &text)
    }
}

/// Parses a role and an id, with a space, `-` or `/` between them.
fn parse(text: &str) -> Result<(Role, ServerId), UsageError> {
    let lower = text.trim().to_ascii_lowercase();
    let server = |role: Role| {
        let id = lower.strip_prefix(role.as_str())?.trim_start();
        let id = id.strip_prefix(['-', '/']).unwrap_or(id);
        Some((role, id.parse().ok()?))
    };
    let parsed = server(Role::Dataserver).or_else(|| server(Role::Metaserver));
    parsed.ok_or_else(|| {
        UsageError::new(format!(
            "invalid server '{}': expected a role and an id, such as 'dataserver 3' or 'metaserver-2'",
            text.escape_debug()
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_named_by_its_role_and_id() {
        for text in ["dataserver 3", "dataserver-3", " Dataserver/3\r\n"] {
            assert_eq!(parse(text).unwrap(), (Role::Dataserver, ServerId(3)));
        }
        let metaserver = parse("metaserver 12").unwrap();
        assert_eq!(metaserver, (Role::Metaserver, ServerId(12)));
        for text in [
            "3",
            "dataserver",
            "dataserver x",
            "user 3",
            "dataserver 3 4",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
