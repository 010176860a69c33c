//! Reads and writes the keys of a dataserver's configuration that become its [`DataserverOptions`].

use anyhow::Result;
use quarry_common::config::ConfigFile;
use quarry_dataserver::{DataserverConfig, DataserverOptions, DiskConfig};
use serde::Deserialize;
use std::time::Duration;
use toml::{Table, Value};

/// The top-level configuration keys that become [`DataserverOptions`].
pub(super) const KEYS: [&str; 3] = ["class", "repair_rate_mib", "disk_timeout_seconds"];

/// The values of the configuration keys that become [`DataserverOptions`].
#[derive(Deserialize)]
pub(super) struct Keys {
    class: Option<String>,
    repair_rate_mib: Option<u32>,
    disk_timeout_seconds: Option<u64>,
    #[serde(default)]
    disks: Vec<DiskKeys>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DiskKeys {
    path: String,
    class: Option<String>,
}

/// Decodes a configuration into its two parts.
pub(super) fn decode(file: &ConfigFile) -> Result<(DataserverConfig, Keys)> {
    let keys = file.decode::<Keys>()?;
    let mut rest = file.clone();
    for key in KEYS {
        rest.take(key);
    }
    let path_only =
        |disk: &DiskKeys| Table::from_iter([("path".to_owned(), Value::from(disk.path.clone()))]);
    let disks: Vec<Table> = keys.disks.iter().map(path_only).collect();
    rest.set("disks", file.has("disks").then_some(disks));
    Ok((rest.decode()?, keys))
}

impl Keys {
    /// The options, given the resolved paths of the disks.
    pub(super) fn into_options(self, disks: &[DiskConfig]) -> DataserverOptions {
        let mut options = DataserverOptions::default();
        for (disk, keys) in disks.iter().zip(self.disks) {
            if let Some(class) = keys.class.or_else(|| self.class.clone()) {
                options.classes.insert(disk.path.clone(), class);
            }
        }
        options.repair_rate_mib = self.repair_rate_mib.unwrap_or(options.repair_rate_mib);
        options.disk_timeout = self
            .disk_timeout_seconds
            .map_or(options.disk_timeout, Duration::from_secs);
        options
    }
}

/// Adds `options` to the settings of a new server with `disks`. Defaults are omitted, so that older releases can read the file.
pub(super) fn store(options: &DataserverOptions, disks: &[DiskConfig], settings: &mut Table) {
    let default = DataserverOptions::default();
    if options.repair_rate_mib != default.repair_rate_mib {
        settings.insert("repair_rate_mib".into(), options.repair_rate_mib.into());
    }
    if options.disk_timeout != default.disk_timeout {
        let seconds = options.disk_timeout.as_secs() as i64;
        settings.insert("disk_timeout_seconds".into(), seconds.into());
    }
    let classes: Vec<_> = disks
        .iter()
        .map(|disk| options.classes.get(&disk.path))
        .collect();
    if let Some(Some(class)) = classes.first()
        && classes.iter().all(|other| *other == Some(*class))
    {
        // Unlike the class of one disk, this key survives a later '--disk'.
        settings.insert("class".into(), class.as_str().into());
    } else if let Some(Value::Array(tables)) = settings.get_mut("disks") {
        for (table, class) in tables.iter_mut().zip(classes) {
            if let (Value::Table(table), Some(class)) = (table, class) {
                table.insert("class".into(), class.as_str().into());
            }
        }
    }
}
