//! The setting `metrics_listen` of metaservers and dataservers.

use anyhow::Result;
use quarry_common::config::ConfigFile;
use quarry_common::identity::{Authority, Identity};
use quarry_dashboard::HealthMetrics;
use quarry_metaserver::{ClusterSeed, MetaserverConfig};
use quarry_monitor::http::parse_listen;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use toml::{Table, Value};

const KEY: &str = "metrics_listen";

/// Takes the address from the flag, or else from the file. An empty value or `off` turns the endpoint off.
///
/// # Errors
/// `Configuration`, naming the flag or the file.
pub fn take_address(file: &mut ConfigFile, flag: Option<&str>) -> Result<Option<SocketAddr>> {
    file.set(KEY, flag);
    let text = match file.take(KEY) {
        None => return Ok(None),
        Some(Value::String(text)) => text,
        Some(other) => other.to_string(),
    };
    if matches!(text.trim(), "" | "off") {
        return Ok(None);
    }
    let address = parse_listen(&text).map_err(|error| file.wrong(&format!("{KEY}: {error}")))?;
    Ok(Some(address))
}

/// Adds the cluster's health to the metrics of a metaserver.
///
/// # Errors
/// The identity is not a server's, or a thread cannot start.
pub fn export_health(
    config: &MetaserverConfig,
    identity: &Identity,
    authority: &Authority,
    seed: Option<&ClusterSeed>,
) -> Result<HealthMetrics> {
    let founders = seed.into_iter().flat_map(|seed| &seed.metaservers);
    let mut metaservers: BTreeMap<_, _> = founders.chain(&config.metaservers).cloned().collect();
    let own = config.advertise.clone();
    let own = own.unwrap_or_else(|| config.listen.to_string());
    metaservers.insert(identity.name().server_id()?, own);
    let authority = Authority::from_pem(&authority.to_pem())?;
    Ok(HealthMetrics::start(
        authority,
        Vec::from_iter(metaservers),
    )?)
}

/// Adds the address to the configuration file of a server that joins.
pub fn store_address(keys: &mut Table, address: Option<SocketAddr>) {
    if let Some(address) = address {
        keys.insert(KEY.to_owned(), address.to_string().into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flag_overrides_the_file_and_gets_the_blame_for_its_own_value() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("server.toml");
        std::fs::write(&path, "metrics_listen = 9410\n").unwrap();
        let take = |flag| take_address(&mut ConfigFile::read(Some(&path), &[KEY]).unwrap(), flag);
        assert_eq!(take(None).unwrap(), "127.0.0.1:9410".parse().ok());
        assert_eq!(take(Some(":1")).unwrap(), "0.0.0.0:1".parse().ok());
        assert_eq!(take(Some("off")).unwrap(), None);
        let error = take(Some("junk")).unwrap_err().to_string();
        assert!(error.starts_with("--metrics-listen "), "{error}");
    }
}
