//! The client settings that match secured gateways.

use anyhow::{Result, ensure};
use quarry_common::wire::meta::GatewayInfo;
use quarry_common::wire::meta::gateway::ClientSettings;
use quarry_hdfs::{Principal, Protection};
use std::collections::BTreeSet;

#[derive(Debug, clap::Args)]
pub struct Security {
    /// The gateways' --principal [default: that of the running ones; with --gateway, none]
    #[arg(long, value_name = "SERVICE/HOST@REALM")]
    principal: Option<Principal>,
    /// The gateways' --protection [default: that of the running ones; with --gateway, authentication]
    #[arg(long, value_name = "LEVEL", value_delimiter = ',')]
    protection: Vec<Protection>,
}

/// The value that all gateways share, if any runs.
fn shared(flag: &str, values: impl Iterator<Item = String>) -> Result<String> {
    let mut values: BTreeSet<String> = values.collect();
    ensure!(
        values.len() <= 1,
        "the running gateways differ in {flag} ({values:?}): choose the clients' with that flag"
    );
    Ok(values.pop_first().unwrap_or_default())
}

impl Security {
    /// Returns the properties. Those that start with `dfs.` belong into `hdfs-site.xml`.
    pub fn properties(
        &self,
        running: &[(GatewayInfo, ClientSettings)],
    ) -> Result<Vec<(&'static str, String)>> {
        let running = || running.iter().map(|(_, settings)| settings);
        let on_any_host = |text: &str| {
            text.parse::<Principal>()
                .map(|own| own.with_host("_HOST").to_string())
                .unwrap_or_default()
        };
        let principal = match &self.principal {
            Some(given) => Some(given.clone()),
            None => shared(
                "--principal",
                running().map(|settings| on_any_host(&settings.principal)),
            )?
            .parse()
            .ok(),
        };
        let protection = if self.protection.is_empty() {
            shared(
                "--protection",
                running().map(|settings| settings.protection.clone()),
            )?
        } else {
            Protection::list(&self.protection)
        };
        let mut properties = Vec::new();
        if let Some(principal) = principal {
            properties.extend([
                ("hadoop.security.authentication", "kerberos".to_owned()),
                ("dfs.namenode.kerberos.principal", principal.to_string()),
                // Otherwise the host in the principal would have to equal that in the gateway's address.
                (
                    "dfs.namenode.kerberos.principal.pattern",
                    principal.with_host("*").to_string(),
                ),
            ]);
        }
        if !["", "authentication"].contains(&protection.as_str()) {
            properties.extend([
                ("hadoop.rpc.protection", protection.clone()),
                ("dfs.data.transfer.protection", protection),
                // Otherwise data is encrypted with 3DES, which is many times slower.
                (
                    "dfs.encrypt.data.transfer.cipher.suites",
                    "AES/CTR/NoPadding".to_owned(),
                ),
            ]);
        }
        if running().any(|settings| settings.url.starts_with("https:")) {
            properties.push(("dfs.http.policy", "HTTPS_ONLY".to_owned()));
        }
        Ok(properties)
    }
}
