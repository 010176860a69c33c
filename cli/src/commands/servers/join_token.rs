//! `quarry cluster join-token`: creates a token that enrols one new server.

use crate::context::Context;
use crate::output::format::rfc3339;
use anyhow::Result;
use quarry_common::note;
use quarry_common::wire::meta::servers::ServerRole;
use serde_json::json;

#[derive(Debug, clap::Args)]
pub struct JoinToken {
    /// Allow only this kind of server [default: either]
    #[arg(long, value_enum, ignore_case = true)]
    role: Option<Role>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Role {
    Dataserver,
    Metaserver,
}

impl JoinToken {
    /// Runs the command. Only the token goes to standard output, so that a script can capture it.
    ///
    /// # Errors
    /// The request fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let role = self.role.map(|role| match role {
            Role::Dataserver => ServerRole::Dataserver,
            Role::Metaserver => ServerRole::Metaserver,
        });
        let token = context
            .with_client(async |client| Ok(client.join_token(role).await?))
            .await?;
        let expires_at = rfc3339(token.identity.credential().not_after.into());
        if context.json {
            return context.print_json(&json!({
                "token": token.to_text(),
                "role": role.map(|role| role.to_string()),
                "expires_at": expires_at,
            }));
        }
        context.print(&format!("{}\n", token.to_text()))?;
        note!(
            "This token enrols one server until {expires_at}. Keep it secret. On the new machine, run:"
        );
        if role != Some(ServerRole::Metaserver) {
            note!("  quarry dataserver run --join TOKEN --disk DIR");
        }
        if role != Some(ServerRole::Dataserver) {
            note!("  quarry metaserver run --join TOKEN");
        }
        Ok(())
    }
}
