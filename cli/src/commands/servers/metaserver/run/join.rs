//! `quarry metaserver run --join`: enrols a new metaserver, or finds the files of one that has joined.

use super::{Run, Settings};
use crate::error::UsageError;
use anyhow::{Result, bail};
use quarry_command::parse::address::METASERVER_PORT;
use quarry_common::identity::JoinToken;
use quarry_common::wire::meta::join::NewServer;
use quarry_deploy::server::enrolment::{self, AUTHORITY, IDENTITY};
use quarry_deploy::server::metrics;
use quarry_metaserver::MetaserverConfig;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use toml::Table;

const CONFIG: &str = "metaserver.toml";

/// The state directory of a metaserver that joins without `--dir`.
fn default_dir() -> Option<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let data = match variable("XDG_DATA_HOME") {
        Some(data) => data,
        None if rustix::process::geteuid().is_root() => PathBuf::from("/var/lib"),
        None => variable("HOME")?.join(".local/share"),
    };
    Some(data.join("quarry/metaserver"))
}

impl Run {
    /// Points `config` to the files of an enrolled server, after enrolling it if `--join` asks for that.
    pub(super) fn enrol_if_new(&mut self) -> Result<()> {
        let beside_config = self
            .config
            .as_deref()
            .map(|config| config.with_file_name("state"));
        let dir = self.dir.clone().or(beside_config).or_else(default_dir);
        if self.config.is_none()
            && self.identity.is_none()
            && let Some(config) = dir.as_ref().map(|dir| dir.join(CONFIG))
            && config.exists()
        {
            // The file says where the state is.
            (self.config, self.dir) = (Some(config), None);
        }
        let Some(token) = &self.join else {
            return Ok(());
        };
        let mut token: JoinToken = token.parse()?;
        if self.config.as_deref().is_some_and(Path::exists) {
            return enrolment::check_same_cluster(&token, &self.settings()?.identity);
        }
        let dir = dir.ok_or_else(|| {
            UsageError::new("a new metaserver needs a state directory: pass --dir DIR")
        })?;
        let dir = std::path::absolute(dir)?;
        if quarry_metaserver::has_state(&dir) {
            bail!(
                "{} already holds the state of a metaserver: start that one with --config, or join with an empty directory",
                dir.display()
            );
        }
        if dir.exists() {
            quarry_metaserver::check_directory(&dir)?;
        }
        if !self.metaservers.is_empty() {
            token.metaservers =
                enrolment::ids_and_addresses(&std::mem::take(&mut self.metaservers));
        }
        let config = self.config.clone().unwrap_or_else(|| dir.join(CONFIG));
        let (address, mut settings) = self.new_settings(&token, dir)?;
        if self.config.is_none() {
            settings.insert("dir".into(), ".".into());
        }
        enrolment::enrol(&token, NewServer::Metaserver(address), &config, settings)?;
        self.config = Some(config);
        Ok(())
    }

    /// Validates the flags of a new server, and returns its address and the keys of its configuration file.
    fn new_settings(&self, token: &JoinToken, dir: PathBuf) -> Result<(String, Table)> {
        let advertised_port = self
            .advertise
            .as_deref()
            .and_then(|address| address.rsplit_once(':')?.1.parse().ok());
        let everywhere = SocketAddr::from((
            Ipv6Addr::UNSPECIFIED,
            advertised_port.unwrap_or(METASERVER_PORT),
        ));
        let flags = Run {
            config: None,
            identity: Some(IDENTITY.into()),
            authority: Some(AUTHORITY.into()),
            dir: Some(dir),
            listen: self.listen.clone().or(Some(everywhere.to_string())),
            // The default depends on the parsed `listen`, and replaces this below.
            advertise: self
                .advertise
                .clone()
                .or(Some(format!("localhost:{METASERVER_PORT}"))),
            ..self.clone()
        };
        let Settings {
            mut server,
            metrics_listen,
            dashboard,
            ..
        } = flags.settings()?;
        if server.listen.port() == 0 {
            return Err(
                UsageError::new("a metaserver that joins needs a fixed port in --listen").into(),
            );
        }
        let default_address = enrolment::default_address(token, server.listen)?;
        let address = self.advertise.clone().unwrap_or(default_address);
        server.advertise = Some(address.clone());
        // Settings left at their defaults are taken from the leader.
        let defaults = Table::try_from(MetaserverConfig::new(server.listen, server.dir.clone()))?;
        let mut settings = Table::try_from(server)?;
        settings.retain(|key, value| {
            matches!(key, "listen" | "dir") || defaults.get(key) != Some(value)
        });
        metrics::store_address(&mut settings, metrics_listen);
        if let Some(dashboard) = dashboard {
            dashboard.store(&mut settings)?;
        }
        Ok((address, settings))
    }
}
