//! `quarry cluster read-encryption`: shows and switches the encryption of large reads over TCP.

// A client-only build has no `quarry cluster`, and uses only the status section.
#![cfg_attr(not(feature = "servers"), allow(dead_code))]

use super::status::Section;
use crate::context::Context;
use anyhow::Result;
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
            (false, false) => context.print(&format!("{OFF}\n")),
        }
    }
}

const OFF: &str = "read encryption is off: large reads cross the network unencrypted";

/// The part of `quarry status` about read encryption.
///
/// # Errors
/// The request fails.
pub async fn status_section(client: &Client) -> quarry_common::Result<Section> {
    let on = client.read_encryption().await?;
    let note = || format!("{OFF} (to undo: 'quarry cluster read-encryption on')");
    Ok(Section {
        json: vec![("read_encryption", on.into())],
        notes: (!on).then(note).into_iter().collect(),
        ..Section::default()
    })
}
