//! Finds the CA's file and the metaservers' addresses in the files of a metaserver or a development cluster.
//!
//! Only the keys that matter here are read, so this also works in a build without the servers.

use anyhow::{Context as _, Result};
use quarry_client::MetaAddress;
use quarry_common::identity::Identity;
use quarry_common::ids::{ClusterId, ServerId};
use quarry_common::input_file;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Keys of `metaserver.toml`, `seed.toml` and `dev.toml`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ServerFile {
    #[serde(skip)]
    folder: PathBuf,
    authority: Option<PathBuf>,
    identity: Option<PathBuf>,
    seed: Option<PathBuf>,
    listen: Option<String>,
    advertise: Option<String>,
    metaservers: Vec<(ServerId, String)>,
    metaserver_ports: Vec<u16>,
}

impl ServerFile {
    /// Reads a file.
    ///
    /// # Errors
    /// It is unreadable or not TOML.
    pub fn read(path: &Path) -> Result<ServerFile> {
        let shown = path.display();
        let file = input_file::read(path).with_context(|| format!("cannot read {shown}"))?;
        let keys: ServerFile = toml::from_str(&file.text).map_err(|error: toml::de::Error| {
            // The full error quotes a line, which in a mistaken file may be part of a key.
            anyhow::anyhow!(
                "{shown} is not a metaserver's configuration: {}",
                error.message()
            )
        })?;
        Ok(ServerFile {
            folder: path.parent().unwrap_or(Path::new("")).to_owned(),
            ..keys
        })
    }

    /// The configuration that `quarry cluster init` or `quarry dev` has put next to a CA file.
    pub fn beside(authority: &Path) -> Option<ServerFile> {
        let mut names = ["metaserver.toml", "dev.toml"].into_iter();
        names.find_map(|name| ServerFile::read(&authority.with_file_name(name)).ok())
    }

    /// The path of the CA's file.
    pub fn authority(&self) -> Option<PathBuf> {
        Some(self.folder.join(self.authority.as_ref()?))
    }

    /// The metaservers that the file and its seed name. The server's own address is the most recent and wins.
    pub fn metaservers(&self, cluster: ClusterId) -> Vec<MetaAddress> {
        let seed = self.seed.as_ref();
        let seed = seed.and_then(|seed| ServerFile::read(&self.folder.join(seed)).ok());
        let founders = seed.into_iter().flat_map(|seed| seed.metaservers);
        let local = self.metaserver_ports.iter();
        let local = (1..)
            .map(ServerId)
            .zip(local.map(|port| format!("127.0.0.1:{port}")));
        let all = founders.chain(local).chain(self.metaservers.clone());
        let all: BTreeMap<ServerId, String> = all.chain(self.own_address(cluster)).collect();
        let all = all.into_iter();
        all.map(|(id, address)| MetaAddress { id, address })
            .collect()
    }

    fn own_address(&self, cluster: ClusterId) -> Option<(ServerId, String)> {
        let identity = Identity::load(&self.folder.join(self.identity.as_ref()?)).ok()?;
        let id = identity.name().server_id().ok()?;
        let listen = self.listen.as_deref();
        let listen = listen.and_then(|listen| listen.parse::<SocketAddr>().ok());
        let listen = listen.filter(|listen| !listen.ip().is_unspecified() && listen.port() != 0);
        let address = self.advertise.clone().or(listen.map(|at| at.to_string()))?;
        (identity.name().cluster == cluster).then_some((id, address))
    }
}
