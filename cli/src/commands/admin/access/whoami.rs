//! `quarry whoami`: shows the user of the client file.

use super::machine;
use super::user::{report, show};
use crate::context::Context;
use crate::output::format::{local, rfc3339};
use anyhow::Result;
use quarry_client::{Client, ClientFile, Options};
use quarry_common::time::Nanos;

/// Show which user you are in the cluster, your groups and when your certificate expires
#[derive(Debug, clap::Args)]
pub struct Whoami {}

impl Whoami {
    /// Runs the command.
    ///
    /// # Errors
    /// The cluster is unreachable, or does not accept the client file.
    pub async fn run(self, context: &Context) -> Result<()> {
        let found = ClientFile::find(context.cluster.as_deref())?;
        let path = found.0.clone();
        let ask = async |client: &Client| {
            let accounts = client.accounts().await?;
            let identity = client.file().identity()?;
            let mut described = None;
            if accounts.user(identity.name().id()).is_none()
                && let Some(own) = client.own_machine().await?
            {
                described = Some(machine::describe(client, &own).await?);
            }
            Ok((accounts, identity, described))
        };
        let (accounts, identity, described) = context
            .with_client_of(found, Options::default(), ask)
            .await?;
        if let Some((json, row)) = described {
            let mut table = machine::table();
            table.row(row);
            return report(context, &json, table.text().trim_end());
        }
        let (name, credential) = (identity.name(), identity.credential());
        let user = show::find(&accounts, name.id())?;
        let expires = Nanos::from(credential.not_after);
        if context.json {
            let mut value = show::json(&accounts, user);
            value["cluster"] = name.cluster.to_string().into();
            value["client_file"] = path.to_string_lossy().into();
            value["expires"] = rfc3339(expires).into();
            return context.print_json(&value);
        }
        let more = [
            ("cluster", name.cluster.to_string()),
            ("file", path.display().to_string()),
            ("expires", local(expires)),
        ];
        context.print(&show::details(&accounts, user, &more))
    }
}
