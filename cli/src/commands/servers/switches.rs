//! The subcommands of `quarry cluster` that show a setting, or turn it on or off.

use crate::context::Context;
use anyhow::Result;
use quarry_admin::health::READ_ENCRYPTION_OFF;
use quarry_client::Client;
use quarry_common::typed;
use quarry_common::wire::meta::account::{AccountChange, Switch};
use serde_json::json;

/// The arguments of the command.
#[derive(Debug, clap::Args)]
pub struct Setting {
    /// The new setting; without it, the current one is shown
    #[arg(value_name = "on|off", value_parser = parse)]
    setting: Option<bool>,
}

fn parse(text: &str) -> Result<bool, String> {
    match typed::clean(text).to_ascii_lowercase().as_str() {
        "on" | "true" | "yes" => Ok(true),
        "off" | "false" | "no" => Ok(false),
        _ => Err("expected on or off".to_owned()),
    }
}

impl Setting {
    /// Shows or changes a switch.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn switch(self, switch: Switch, context: &Context) -> Result<()> {
        let ask = async |client: &Client| {
            if let Some(on) = self.setting {
                client
                    .change_accounts(AccountChange::SetSwitch { switch, on })
                    .await?;
            }
            Ok(client.is_on(switch).await?)
        };
        let on = context.with_client(ask).await?;
        let (key, if_on, if_off) = match switch {
            Switch::PrivateBuckets => (
                "private_buckets",
                "new buckets are private\n",
                "new buckets can be read by every user\n",
            ),
            Switch::ProtectedHardlinks => (
                "protected_hardlinks",
                "users can link only files that they own, or may read and write\n",
                "users can link every file that they can reach\n",
            ),
            Switch::PrivateHomes => (
                "private_homes",
                "new home directories are private\n",
                "new home directories can be read by every user\n",
            ),
            Switch::RequireEncryption => (
                "require_encryption",
                "servers refuse directories that are not encrypted\n",
                "servers accept directories that are not encrypted\n",
            ),
        };
        if context.json {
            context.print_json(&json!({ key: on }))
        } else {
            context.print(if on { if_on } else { if_off })
        }
    }

    /// Shows or changes the encryption of large reads over TCP.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn read_encryption(self, context: &Context) -> Result<()> {
        let ask = async |client: &Client| match self.setting {
            Some(on) => Ok(client.set_read_encryption(on).await?),
            None => Ok(client.read_encryption().await?),
        };
        let on = context.with_client(ask).await?;
        match (context.json, on) {
            (true, _) => context.print_json(&json!({ "read_encryption": on })),
            (false, true) => context.print("read encryption is on\n"),
            (false, false) => context.print(&format!("{READ_ENCRYPTION_OFF}\n")),
        }
    }
}
