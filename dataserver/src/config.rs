//! The dataserver's configuration, which the command line reads from a TOML file.

use crate::disk::DiskOptions;
use quarry_common::config::values;
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::pools::check_class;
use quarry_common::{Code, Error, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The default port of a dataserver.
pub const DEFAULT_PORT: u16 = 7420;

/// The configuration of a dataserver.
///
/// ```toml
/// listen = "[::]:7420"
/// advertise = "store-1.example.org:7420"
/// metaservers = [[1, "meta-1.example.org:7410"]]
/// rack = "r12"
///
/// [[disks]]
/// path = "/srv/quarry/disk-1"
/// ```
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataserverConfig {
    /// The UDP address to listen on.
    #[serde(default = "default_listen", deserialize_with = "values::listen")]
    pub listen: SocketAddr,
    /// The `host:port` at which clients and other servers reach this dataserver. Defaults to `listen`, with the
    /// hostname in place of a wildcard address.
    #[serde(default)]
    pub advertise: Option<String>,
    /// The metaservers and their addresses (`host:port`).
    pub metaservers: Vec<(ServerId, String)>,
    /// The failure domain: placement puts the replicas of a chunk on different hosts. Defaults to the hostname.
    #[serde(default)]
    pub host: Option<String>,
    /// The rack of the host.
    #[serde(default)]
    pub rack: String,
    /// The zone of the rack.
    #[serde(default)]
    pub zone: String,
    /// The data directories.
    pub disks: Vec<DiskConfig>,
    /// Whether writes bypass the page cache.
    #[serde(default = "yes")]
    pub direct_io: bool,
    /// Paths whose previous disk is permanently lost. An empty directory there is formatted as a new disk.
    #[serde(default)]
    pub replace_disk: Vec<PathBuf>,
    /// The interval between a disk's scans for chunks that the metaservers do not know.
    #[serde(default = "default_collect_every_seconds")]
    pub collect_every_seconds: u64,
}

/// One data directory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskConfig {
    /// The directory.
    pub path: PathBuf,
}

/// The settings of a dataserver in addition to its [`DataserverConfig`]. All of them can be reloaded.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DataserverOptions {
    /// The MiB per second that repair copies to each disk while the dataserver serves clients.
    pub repair_rate_mib: u32,
    /// A disk is out of service while one of its operations has taken this long.
    pub disk_timeout: Duration,
    /// The device class of each data directory that has one.
    pub classes: BTreeMap<PathBuf, String>,
}

impl Default for DataserverOptions {
    fn default() -> DataserverOptions {
        DataserverOptions {
            // About a third of a hard disk's bandwidth.
            repair_rate_mib: 64,
            // The kernel's own timeout for a SCSI or NVMe command.
            disk_timeout: Duration::from_secs(30),
            classes: BTreeMap::new(),
        }
    }
}

impl DataserverOptions {
    /// Validates the values.
    ///
    /// # Errors
    /// `Configuration`, with a text that begins with the key.
    pub fn check(&self) -> Result<()> {
        let refuse = |text: String| Err(Error::new(Code::Configuration, text));
        if self.repair_rate_mib == 0 {
            return refuse("repair_rate_mib = 0 would stop repair: expected 1 or more".into());
        }
        let seconds = self.disk_timeout.as_secs();
        if !(1..=3_600).contains(&seconds) {
            return refuse(format!(
                "disk_timeout_seconds = {seconds}: expected 1 to 3600"
            ));
        }
        for (path, class) in &self.classes {
            if let Err(error) = check_class(class) {
                return refuse(format!("class of {}: {}", path.display(), error.text));
            }
        }
        Ok(())
    }
}

fn default_listen() -> SocketAddr {
    (std::net::Ipv6Addr::UNSPECIFIED, DEFAULT_PORT).into()
}

/// Hourly is enough, because uncommitted chunks are rare: they are left by clients that crashed.
fn default_collect_every_seconds() -> u64 {
    3_600
}

fn yes() -> bool {
    true
}

impl DataserverConfig {
    /// Validates the configuration without accessing any disk.
    ///
    /// # Errors
    /// `Configuration`, with a text that begins with the key and says what to change.
    pub fn check(&self) -> Result<()> {
        let refuse = |text: String| Err(Error::new(Code::Configuration, text));
        if self.metaservers.is_empty() {
            return refuse(
                "metaservers: the list is empty; add metaservers = [[1, \"host:7410\"]]".into(),
            );
        }
        values::check_metaservers(self.metaservers.iter().map(|(id, at)| (*id, at.as_str())))?;
        if let Some(address) = &self.advertise {
            values::check_address("advertise", address)?;
        }
        if let Some(host) = &self.host {
            values::check_label("host", host)?;
        }
        for (key, label) in [("rack", &self.rack), ("zone", &self.zone)] {
            // An empty label is valid: all hosts without one share a rack or zone.
            if !label.is_empty() {
                values::check_label(key, label)?;
            }
        }
        if self.disks.is_empty() {
            return refuse("disks: the list is empty; add a [[disks]] section with a path".into());
        }
        for (at, disk) in self.disks.iter().enumerate() {
            if self.disks[..at].contains(disk) {
                return refuse(format!("disks: {} is listed twice", disk.path.display()));
            }
        }
        if self.collect_every_seconds == 0 {
            return refuse(
                "invalid collect_every_seconds = 0: expected 1 or more (typically 3600), because 0 would query the metaservers continuously".into(),
            );
        }
        let is_disk = |path: &&PathBuf| self.disks.iter().any(|disk| disk.path == **path);
        match self.replace_disk.iter().find(|path| !is_disk(path)) {
            Some(path) => {
                let disks = self
                    .disks
                    .iter()
                    .map(|disk| disk.path.display().to_string());
                refuse(format!(
                    "replace_disk: {} is not one of the configured disks ({})",
                    path.display(),
                    disks.collect::<Vec<_>>().join(", ")
                ))
            }
            None => Ok(()),
        }
    }

    /// The options with which the disks are opened.
    pub(crate) fn disk_options(&self) -> DiskOptions {
        DiskOptions {
            direct_io: self.direct_io,
            ..DiskOptions::default()
        }
    }

    /// The label of the host.
    pub fn host_label(&self) -> String {
        let name = || rustix::system::uname().nodename().to_string_lossy().into();
        self.host.clone().unwrap_or_else(name)
    }

    /// The address that peers should connect to when this dataserver listens on `local`.
    pub fn advertised(&self, local: SocketAddr) -> String {
        match &self.advertise {
            Some(address) => address.clone(),
            None if local.ip().is_unspecified() => {
                let name = rustix::system::uname()
                    .nodename()
                    .to_string_lossy()
                    .into_owned();
                format!("{name}:{}", local.port())
            }
            None => local.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> DataserverConfig {
        DataserverConfig {
            listen: default_listen(),
            advertise: None,
            metaservers: vec![(ServerId(1), "m:7410".into())],
            host: None,
            rack: String::new(),
            zone: String::new(),
            disks: vec![DiskConfig { path: "/d".into() }],
            direct_io: true,
            replace_disk: Vec::new(),
            collect_every_seconds: default_collect_every_seconds(),
        }
    }

    #[test]
    fn an_invalid_configuration_is_refused_with_the_remedy() {
        assert_eq!(config().check(), Ok(()));
        let mut bad = [(); 12].map(|()| config());
        bad[0].metaservers.clear();
        bad[1].disks.clear();
        bad[2].disks.push(DiskConfig { path: "/d".into() });
        bad[3].replace_disk.push("/e".into());
        bad[4].advertise = Some("junk".into());
        bad[5].metaservers[0].1 = "junk".into();
        bad[6].metaservers[0].0 = ServerId(0);
        bad[7].metaservers.push((ServerId(1), "n:7410".into()));
        bad[8].host = Some(String::new());
        bad[9].rack = "r/1".into();
        bad[10].zone = "a b".into();
        bad[11].collect_every_seconds = 0;
        let said = [
            "metaserver",
            "disk",
            "twice",
            "not one of",
            "advertise 'junk'",
            "metaserver 1 'junk'",
            "no metaserver 0",
            "metaserver 1 is named twice",
            "host = ''",
            "rack = 'r/1'",
            "zone = 'a b'",
            "collect_every_seconds = 0",
        ];
        for (config, said) in bad.iter().zip(said) {
            let text = config.check().unwrap_err().text;
            assert!(text.contains(said), "{text}");
        }
    }

    #[test]
    fn a_wildcard_address_is_not_advertised() {
        let told = config().advertised("0.0.0.0:99".parse().unwrap());
        assert!(told.ends_with(":99") && !told.starts_with("0.0.0.0"));
        assert_eq!(
            config().advertised("127.0.0.1:99".parse().unwrap()),
            "127.0.0.1:99"
        );
    }
}
