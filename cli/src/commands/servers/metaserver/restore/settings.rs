//! Carries the former configuration over to a restored metaserver. Every key is kept unless a rule here says otherwise.

use anyhow::Result;
use quarry_command::parse::address::Address;
use quarry_common::config::ConfigFile;
use quarry_deploy::server::{self, METASERVER_KEYS};
use quarry_metaserver::MetaserverConfig;
use quarry_metaserver::recovery::Header;
use quarry_monitor::http::parse_listen;
use std::io::ErrorKind;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// The keys that describe the former metaserver's files and membership, which the restore replaces.
const REPLACED: [&str; 6] = [
    "identity",
    "authority",
    "seed",
    "dir",
    "advertise",
    "metaservers",
];

/// The keys outside [`REPLACED`] that hold paths, which are relative to the former configuration file.
const PATHS: [&str; 3] = ["audit_log", "dashboard_cert", "dashboard_key"];

/// Reads all keys of a survivor's configuration file.
///
/// # Errors
/// The file is unreadable or invalid.
pub fn in_file(config: &Path) -> Result<Table> {
    let mut file = ConfigFile::read(Some(config), METASERVER_KEYS)?;
    for key in PATHS {
        if let Some(path) = file.take_path(key)? {
            file.set(key, Some(server::text(&path)?));
        }
    }
    let keys = METASERVER_KEYS.iter();
    Ok(keys
        .filter_map(|key| Some(((*key).to_owned(), file.take(key)?)))
        .collect())
}

/// Decodes the settings in a checkpoint, without those that have their default values.
///
/// # Errors
/// An entry is not valid TOML.
pub fn in_header(header: &Header, address: &Address) -> Result<Table> {
    let mut settings = Table::new();
    for (key, number) in header.configuration() {
        let line = if key.contains('=') { key.clone() } else { format!("{key} = {number}") };
        settings.extend(line.parse::<Table>()?);
    }
    let defaults = Table::try_from(MetaserverConfig::new(address.listen(), PathBuf::new()))?;
    settings.retain(|key, value| defaults.get(key) != Some(value));
    Ok(settings)
}

/// Removes the keys that do not apply to the restored metaserver. Returns a note for each that the operator would miss.
pub fn adapt(settings: &mut Table, has_moved: bool) -> Vec<String> {
    settings.retain(|key, _| !REPLACED.contains(&key));
    if has_moved {
        settings.remove("listen");
    }
    let files =
        ["dashboard_cert", "dashboard_key"].map(|key| settings.get(key).and_then(Value::as_str));
    let lacks_certificate = files.iter().flatten().any(|path| !Path::new(path).exists());
    let mut notes = Vec::new();
    settings.retain(|key, value| {
        let why = match key {
            "dashboard_cert" | "dashboard_key" if lacks_certificate => {
                "the certificate or its key is missing"
            }
            "dashboard_url" if has_moved => "it belongs to a metaserver at another address",
            _ if key.ends_with("listen") && is_foreign(value) => {
                "this machine does not have that address"
            }
            _ if !METASERVER_KEYS.contains(&key) => "this release does not know it",
            _ => return true,
        };
        notes.push(format!("{key} = {value}: {why}"));
        false
    });
    notes
}

fn is_foreign(listen: &Value) -> bool {
    let address = listen.as_str().and_then(|text| parse_listen(text).ok());
    let refused = address.and_then(|address| UdpSocket::bind((address.ip(), 0)).err());
    refused.is_some_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}
