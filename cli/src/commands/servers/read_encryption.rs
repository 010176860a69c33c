//! `quarry cluster read-encryption`: shows and switches the encryption of large reads over TCP.

use crate::context::Context;
use anyhow::Result;
use quarry_admin::health::READ_ENCRYPTION_OFF;
use quarry_client::Client;
use quarry_common::typed;
use serde_json::json;

/// The arguments of the command.
#[derive(Debug, clap::Args)]
pub struct ReadEncryption {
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

impl ReadEncryption {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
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
