//! `quarry dataserver run --join`: enrols a new dataserver, or finds the files of one that has joined.

use super::{Run, Settings};
use crate::error::UsageError;
use anyhow::{Context as _, Result};
use quarry_common::identity::JoinToken;
use quarry_common::wire::meta::join::NewServer;
use quarry_dataserver::disk::{SERVER_DIRECTORY, check_new_directory};
use quarry_deploy::server::enrolment::{self, IDENTITY};
use quarry_deploy::server::metrics;
use std::path::{Path, PathBuf};
use toml::Table;

/// Where a dataserver that joins keeps its files by default.
fn config_on(disk: &Path) -> PathBuf {
    disk.join(SERVER_DIRECTORY).join("dataserver.toml")
}

impl Run {
    /// Points `config` to the files of an enrolled server, after enrolling it if `--join` asks for that.
    pub(super) fn enrol_if_new(&mut self) -> Result<()> {
        if self.config.is_none() && self.identity.is_none() {
            // As in the configuration file, so that the cluster sees the same paths however the server is started.
            self.disks = self
                .disks
                .iter()
                .map(std::path::absolute)
                .collect::<Result<_, _>>()?;
            let mut configs = self.disks.iter().map(|disk| config_on(disk));
            self.config = configs.find(|config| config.exists());
        }
        let Some(token) = &self.join else {
            return Ok(());
        };
        let mut token: JoinToken = token.parse()?;
        if !self.metaservers.is_empty() {
            token.metaservers = enrolment::ids_and_addresses(&self.metaservers);
        }
        if let Some(config) = self.config.as_deref().filter(|config| config.exists()) {
            return self.enrol_if_retired(&token, config);
        }
        let Some(first_disk) = self.disks.first() else {
            return Err(UsageError::new(
                "a new dataserver needs a data directory: pass --disk DIR",
            )
            .into());
        };
        let config = self.config.clone().unwrap_or_else(|| config_on(first_disk));
        let settings = self.new_settings(&token)?;
        self.metaservers.clear();
        enrolment::enrol(&token, NewServer::Dataserver, &config, settings)?;
        self.config = Some(config);
        Ok(())
    }

    /// Gives a machine a new identity if its data directories are empty and the cluster refuses the old one.
    fn enrol_if_retired(&self, token: &JoinToken, config: &Path) -> Result<()> {
        let old = self.settings()?;
        enrolment::check_same_cluster(token, &old.identity)?;
        let mut disks = old.server.disks.iter();
        if !disks.all(|disk| check_new_directory(&disk.path).is_ok())
            || !enrolment::is_retired(token, &old.identity)?
        {
            return Ok(());
        }
        enrolment::enrol_again(token, config, self.new_settings(token)?).with_context(|| {
            format!(
                "the cluster no longer accepts the identity {}, and joining again failed",
                old.identity.display()
            )
        })
    }

    /// Validates the flags of a new server, and returns them as the keys of its configuration file.
    fn new_settings(&self, token: &JoinToken) -> Result<Table> {
        let metaservers = token.metaservers.iter().map(|(id, at)| (id.0, at.clone()));
        let flags = Run {
            config: self.config.clone().filter(|config| config.exists()),
            identity: Some(IDENTITY.into()),
            metaservers: metaservers.collect(),
            ..self.clone()
        };
        let Settings {
            mut server,
            metrics_listen,
            options,
            ..
        } = flags.settings()?;
        let configured = server.disks.clone();
        for disk in &mut server.disks {
            disk.path = std::path::absolute(&disk.path)?;
            check_new_directory(&disk.path)?;
        }
        let address = enrolment::default_address(token, server.listen)?;
        if server.advertise.is_none()
            && server.listen.port() != 0
            && server.listen.ip().is_unspecified()
        {
            server.advertise = Some(address);
        }
        let mut settings = Table::try_from(server)?;
        settings.remove("replace_disk");
        super::options::store(&options, &configured, &mut settings);
        metrics::store_address(&mut settings, metrics_listen);
        Ok(settings)
    }
}
