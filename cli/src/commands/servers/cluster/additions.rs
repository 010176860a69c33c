//! The options of `quarry cluster deploy` that add servers to a running cluster.

use crate::context::interruptible;
use crate::context::runtime::run_client;
use anyhow::Result;
use quarry_client::{Client, ClientFile};
use quarry_command::parse::address::{Address, DATASERVER_PORT, METASERVER_PORT};
use quarry_common::identity::Role;
use quarry_common::wire::meta::join::NewServer;
use quarry_deploy::server::config_dir::make_private;
use quarry_deploy::server::enrolment;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("stores").multiple(true))]
pub struct Additions {
    /// Add a machine with a dataserver to the running cluster; repeat for each one
    #[arg(
        long = "dataserver",
        value_name = "HOST[:PORT]",
        value_delimiter = ',',
        group = "stores"
    )]
    dataservers: Vec<String>,
    /// Add a machine with a metaserver
    #[arg(long = "metaserver", value_name = "HOST[:PORT]", value_delimiter = ',')]
    metaservers: Vec<String>,
    /// Add a machine with both
    #[arg(
        long = "server",
        value_name = "HOST",
        value_delimiter = ',',
        group = "stores"
    )]
    servers: Vec<String>,
    /// Data directory on the added dataservers; repeat for each disk [default: those of the first dataserver in DIR]
    #[arg(long = "disk", value_name = "DIR", value_delimiter = ',', value_parser = disk, requires = "stores")]
    pub disks: Vec<PathBuf>,
}

/// Parses one directory of a list, without the spaces that people type after commas.
pub fn disk(text: &str) -> Result<PathBuf, &'static str> {
    match text.trim() {
        "" => Err("expected a directory"),
        text => Ok(text.into()),
    }
}

impl Additions {
    /// The role and the address of each new server.
    pub fn servers(&self) -> Result<Vec<(Role, Address)>> {
        let mut all = Vec::new();
        for (role, own, port) in [
            (Role::Metaserver, &self.metaservers, METASERVER_PORT),
            (Role::Dataserver, &self.dataservers, DATASERVER_PORT),
        ] {
            for text in own.iter().chain(&self.servers) {
                all.push((role, Address::parse(text.trim(), port)?));
            }
        }
        Ok(all)
    }
}

/// The settings of a server that the options decide.
pub fn settings(role: Role, address: &Address, disks: &[PathBuf]) -> Table {
    let mut settings = Table::new();
    settings.insert("listen".into(), address.listen().to_string().into());
    settings.insert("advertise".into(), address.text().into());
    if role == Role::Metaserver {
        settings.insert("dir".into(), "state".into());
    } else {
        let table = |disk: &PathBuf| {
            Table::from_iter([("path".to_owned(), Value::from(&*disk.to_string_lossy()))])
        };
        let tables = Vec::from_iter(disks.iter().map(table));
        settings.insert("disks".into(), tables.into());
    }
    settings
}

/// Gets an identity for a new server from the cluster, and writes its files to a directory in `dir`.
pub fn enrol(
    dir: &Path,
    file: &ClientFile,
    role: Role,
    address: &Address,
    settings: Table,
) -> Result<()> {
    let server = match role {
        Role::Metaserver => NewServer::Metaserver(address.text()),
        _ => NewServer::Dataserver,
    };
    let mut token = None;
    run_client(interruptible(async {
        let client = Client::connect(file.clone()).await?;
        token = Some(client.join_token(None).await?);
        Ok(())
    }))?;
    let folder = dir.join(format!("{role}-{}", address.host()));
    if !folder.exists() {
        make_private(&folder)?;
    }
    let config = folder.join(format!("{role}.toml"));
    token.map_or(Ok(()), |token| {
        enrolment::enrol_for_deployment(&token, server, &config, settings)
    })
}
