//! `quarry cluster`, and its `init`, which generates the certificates and configuration of a new cluster.

mod additions;
mod checkpoints;
mod deploy;
mod install;
mod roster;
mod server_files;

use super::join_token::JoinToken;
use super::switches::Setting;
use crate::context::Context;
use crate::context::runtime::run_client;
use crate::error::UsageError;
use crate::os::account;
use crate::parse::path::json_object;
use anyhow::{Result, bail};
use clap::Subcommand;
use quarry_command::parse::address::{Address, DATASERVER_PORT, METASERVER_PORT};
use quarry_common::identity::{Authority, PeerName, SERVER_VALID};
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::account::Switch;
use quarry_deploy::server::bootstrap;
use quarry_deploy::server::config_dir::{
    MetaserverFiles, make_empty, make_private, metaservers_toml, quoted, write,
};
use quarry_metaserver::ClusterSeed;
use serde_json::json;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::SystemTime;

/// The port that `--dashboard` configures.
const DASHBOARD_PORT: u16 = 7443;

/// Set up a cluster of separate processes or machines, and add servers to it
#[derive(Debug, clap::Args)]
pub struct Cluster {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Generate the certificates and configuration for a new cluster
    ///
    /// Creates the admin's client file and one directory per server in DIR. Review the
    /// TOML files, and start the servers with 'quarry cluster deploy DIR'. Or copy each
    /// server's directory to its machine, and start the server there with one of:
    ///
    ///   quarry metaserver run --config metaserver.toml
    ///   quarry dataserver run --config dataserver.toml
    ///
    /// Each metaserver's directory contains the private key of the cluster's
    /// certificate authority (CA). Keep it secret.
    #[command(verbatim_doc_comment)]
    Init(Init),
    /// Start the servers of a new cluster on their machines over SSH, or add machines
    ///
    /// Logs in to each machine, installs its servers as 'quarry cluster install' does,
    /// waits until the cluster is ready, and schedules checkpoints of the metadata.
    /// After a failure, run it again: it skips the servers that it has deployed.
    ///
    /// Example:
    ///   quarry cluster init new --server a --server b --server c
    ///   quarry cluster deploy new --package quarry.deb
    ///   quarry cluster deploy new --package quarry.deb --dataserver d
    #[command(verbatim_doc_comment)]
    Deploy(deploy::Deploy),
    /// Start new servers on this machine as systemd services
    ///
    /// Copies each server's files to /var/lib/quarry/metaserver or
    /// /var/lib/quarry/dataserver, gives its empty data directories to the service's
    /// user, and enables and starts the service. It needs root, and never replaces the
    /// files of an installed server.
    #[command(verbatim_doc_comment)]
    Install(install::Install),
    /// Create a token that adds one server to the cluster
    ///
    /// The token can be used once, within an hour. Nothing else has to be copied to
    /// the new machine:
    ///
    ///   quarry dataserver run --join TOKEN --disk DIR
    ///   quarry metaserver run --join TOKEN
    ///
    /// A metaserver receives the private key of the cluster's certificate authority.
    /// Use --role dataserver if the token passes through other hands.
    #[command(verbatim_doc_comment)]
    JoinToken(JoinToken),
    /// Show or switch the encryption of large reads
    ///
    /// With 'off', dataservers send the data of large reads over TCP without encryption,
    /// which takes much less CPU time. Anyone on the network path can then read that
    /// data, and alter it together with its checksums. Use it only on a trusted network.
    ///
    /// Clients are still authenticated. Metadata, writes and small reads stay encrypted.
    #[command(verbatim_doc_comment)]
    ReadEncryption(Setting),
    /// Show or switch whether new S3 buckets are private
    ///
    /// With 'on', a bucket that is created through S3 gets the mode 700. With 'off', it
    /// gets the mode of a new directory, normally 755, so every user can read it.
    ///
    /// It is on in new clusters, and off in those that began with release 0.2.0 or earlier.
    #[command(verbatim_doc_comment)]
    PrivateBuckets(Setting),
    /// Show or switch whether new home directories are closed to other users
    ///
    /// With 'on', 'quarry user add' creates /home/NAME with mode 0700, and otherwise with 0755.
    ///
    /// It is on in new clusters, and off in those that began with release 0.4.0 or earlier.
    #[command(verbatim_doc_comment)]
    PrivateHomes(Setting),
    /// Show or switch whether hard links to other users' files are restricted
    ///
    /// With 'on', a user can link another user's file only if it is a regular file without
    /// set-ID bits that the user may read and write, as with Linux's fs.protected_hardlinks.
    ///
    /// It is on in new clusters, and off in those that began with release 0.3.0 or earlier.
    #[command(verbatim_doc_comment)]
    ProtectedHardlinks(Setting),
    /// Show or change whether servers refuse directories that are not encrypted
    ///
    /// A directory is encrypted if it uses fscrypt or is on LUKS. The setting can be
    /// turned on only when all directories in use are encrypted.
    #[command(verbatim_doc_comment)]
    RequireEncryption(Setting),
}

#[derive(Debug, clap::Args)]
struct Init {
    /// Output directory; must be empty or not exist yet
    #[arg(value_parser = crate::parse::local::parser())]
    dir: PathBuf,
    /// Machine that runs both a metaserver and a dataserver; repeat for each one
    #[arg(
        long = "server",
        value_name = "HOST",
        value_delimiter = ',',
        conflicts_with = "dataservers"
    )]
    servers: Vec<String>,
    /// Address of a metaserver (default port 7410); repeat for each one
    ///
    /// Three metaservers tolerate the loss of one, and five the loss of two.
    /// One is enough for a trial.
    #[arg(
        long = "metaserver",
        required_unless_present = "servers",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        verbatim_doc_comment
    )]
    metaservers: Vec<String>,
    /// Number of dataservers
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    dataservers: Option<u32>,
    /// Address of a dataserver (default port 7420); repeat for each one
    #[arg(long = "dataserver", value_name = "HOST:PORT", value_delimiter = ',')]
    dataserver: Vec<String>,
    /// Data directory on every dataserver, absolute or relative to the server's directory; repeat
    /// for each disk, or separate them with commas
    #[arg(long = "disk", value_name = "DIR", default_value = "disk-1", value_delimiter = ',', value_parser = additions::disk)]
    disks: Vec<PathBuf>,
    /// Number of replicas of each chunk [default: 3, or the number of dataservers if lower]
    #[arg(long, value_parser = clap::value_parser!(u8).range(bootstrap::REPLICAS))]
    replicas: Option<u8>,
    /// Minimum number of replicas needed to accept writes [default: 2, or 1 with a single replica]
    #[arg(long, value_parser = clap::value_parser!(u8).range(bootstrap::REPLICAS))]
    min_members: Option<u8>,
    /// Name of the admin user [default: your local user name]
    #[arg(long, value_name = "NAME")]
    admin: Option<String>,
    /// Serve the web dashboard on every metaserver, with HTTPS on port 7443
    #[arg(long)]
    dashboard: bool,
}

impl Cluster {
    /// Runs the command.
    ///
    /// # Errors
    /// Returns the subcommand's error.
    pub fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Init(init) => init.run(context),
            Action::Deploy(deploy) => deploy.run(context),
            Action::Install(install) => install.run(context),
            Action::JoinToken(token) => run_client(token.run(context)),
            Action::ReadEncryption(setting) => run_client(setting.read_encryption(context)),
            Action::RequireEncryption(setting) => {
                run_client(setting.switch(Switch::RequireEncryption, context))
            }
            Action::ProtectedHardlinks(setting) => {
                run_client(setting.switch(Switch::ProtectedHardlinks, context))
            }
            Action::PrivateHomes(setting) => {
                run_client(setting.switch(Switch::PrivateHomes, context))
            }
            Action::PrivateBuckets(setting) => {
                run_client(setting.switch(Switch::PrivateBuckets, context))
            }
        }
    }
}

impl Init {
    fn run(&self, context: &Context) -> Result<()> {
        let metaservers = self.metaservers()?;
        let named = self.addresses(&self.dataserver, DATASERVER_PORT)?;
        let count = match (self.dataservers, named.len() as u32) {
            (None, 0) => return Err(UsageError::new("missing number of dataservers: pass --dataservers N, or --dataserver HOST:PORT for each one").into()),
            (None, named) => named,
            (Some(count), 0) => count,
            (Some(count), named) if count == named => count,
            (Some(count), named) => {
                return Err(UsageError::new(format!("--dataservers is {count}, but --dataserver lists {named}")).into());
            }
        };
        let replicas = self
            .replicas
            .unwrap_or_else(|| bootstrap::default_replicas(count));
        let min_members = self
            .min_members
            .unwrap_or_else(|| bootstrap::default_min_members(replicas));
        let mut addresses: Vec<&Address> = named.iter().collect();
        addresses.extend(metaservers.iter().map(|(_, address)| address));
        for (at, address) in addresses.iter().enumerate() {
            if addresses[..at].contains(address) {
                let text = format!("two servers cannot both be at {}", address.text());
                return Err(UsageError::new(text).into());
            }
        }

        let authority = bootstrap::authority()?;
        let mut admin = account::caller(true);
        admin.name = self.admin.clone().unwrap_or(admin.name);
        let known: Vec<(ServerId, String)> = metaservers
            .iter()
            .map(|(id, address)| (*id, address.text()))
            .collect();
        // This comes first because it validates the name.
        let client = bootstrap::client_file(&authority, &admin.name, &known)?;
        let seed = ClusterSeed {
            cluster: authority.cluster(),
            replicas,
            min_members,
            pg_count: bootstrap::pg_count(count * self.disks.len() as u32, replicas),
            dataservers: count,
            metaservers: known.clone(),
            users: vec![admin],
        };
        seed.check().map_err(|error| UsageError::new(error.text))?;
        make_empty(&self.dir)?;
        for (id, address) in &metaservers {
            self.metaserver(&authority, *id, address, &seed)?;
        }
        for number in 1..=count {
            let address = named.get(number as usize - 1);
            self.dataserver(&authority, ServerId(number), address, &known)?;
        }
        client.save(&self.dir.join("client.toml"))?;
        if context.json {
            let folders = |role: &str, count| -> Vec<String> {
                (1..=count).map(|id| format!("{role}-{id}")).collect()
            };
            let fields = json!({
                "cluster": seed.cluster.to_string(),
                "metaservers": folders("metaserver", metaservers.len() as u32),
                "dataservers": folders("dataserver", count),
                "client_file": "client.toml",
            });
            let dir = self.dir.as_os_str().as_bytes();
            return context.print_json(&json_object(&[("dir", dir)], fields));
        }
        context.print(&self.next_steps(metaservers.len(), count))
    }

    /// Parses the metaserver addresses and numbers them from 1.
    fn metaservers(&self) -> Result<Vec<(ServerId, Address)>> {
        let addresses = self.addresses(&self.metaservers, METASERVER_PORT)?;
        Ok((1..).map(ServerId).zip(addresses).collect())
    }

    /// Parses the addresses of one role: those of `--server`, and then `others`.
    fn addresses(&self, others: &[String], port: u16) -> Result<Vec<Address>> {
        let mut addresses = Vec::new();
        for text in &self.servers {
            let address = Address::parse(text.trim(), port)?;
            if address.listen().port() != port {
                let text = format!(
                    "--server takes no port ('{text}'): for other ports, use --metaserver and --dataserver"
                );
                return Err(UsageError::new(text).into());
            }
            addresses.push(address);
        }
        for text in others {
            addresses.push(Address::parse(text, port)?);
        }
        Ok(addresses)
    }

    fn metaserver(
        &self,
        authority: &Authority,
        server: ServerId,
        address: &Address,
        seed: &ClusterSeed,
    ) -> Result<()> {
        let name = PeerName::metaserver(authority.cluster(), server);
        let identity = authority.issue(&name, SERVER_VALID, SystemTime::now())?;
        let files = MetaserverFiles {
            identity: identity.to_pem(),
            authority: &authority.to_pem(),
            address,
            seed: Some(seed),
            metaservers: &[],
            doom_grace_seconds: None,
            out_after_seconds: None,
        };
        let dashboard = SocketAddr::new(address.listen().ip(), DASHBOARD_PORT);
        let settings = if self.dashboard {
            format!("dashboard_listen = \"{dashboard}\"\n")
        } else {
            String::new()
        };
        files.write_with(&self.dir.join(format!("metaserver-{server}")), &settings)
    }

    fn dataserver(
        &self,
        authority: &Authority,
        server: ServerId,
        address: Option<&Address>,
        metaservers: &[(ServerId, String)],
    ) -> Result<()> {
        let folder = self.dir.join(format!("dataserver-{server}"));
        make_private(&folder)?;
        let name = PeerName::dataserver(authority.cluster(), server);
        bootstrap::issue_server(authority, &name, &folder.join("identity.pem"))?;
        let mut config = format!(
            "# Dataserver configuration. Start with: quarry dataserver run --config dataserver.toml\n\
             # Relative paths are resolved from this file's directory.\n\n\
             identity = \"identity.pem\"\n\
             metaservers = {}\n",
            metaservers_toml(metaservers)
        );
        match address {
            Some(address) => config.push_str(&format!(
                "listen = \"{}\"\nadvertise = {}\n",
                address.listen(),
                quoted(&address.text())
            )),
            None => config.push_str(&format!(
                "listen = \"[::]:{DATASERVER_PORT}\"\n\
                 # advertise = \"HOST:{DATASERVER_PORT}\"  # set this if peers cannot reach the host name\n"
            )),
        }
        config.push_str(
            "# host = \"...\"  # failure domain; defaults to the host name\n\
             # rack = \"...\"\n# zone = \"...\"\n# direct_io = true\n",
        );
        for disk in &self.disks {
            let Some(path) = disk.to_str() else {
                bail!(
                    "invalid path {}: server paths must be valid UTF-8",
                    disk.display()
                );
            };
            config.push_str(&format!("\n[[disks]]\npath = {}\n", quoted(path)));
        }
        write(&folder.join("dataserver.toml"), &config)
    }

    fn next_steps(&self, metaservers: usize, count: u32) -> String {
        let dir = self.dir.display();
        let servers = |role: &str, count: u32| {
            let run = format!("then run: quarry {role} run --config {role}");
            match count {
                1 => (
                    format!("{dir}/{role}-1"),
                    format!("copy it to the {role}, {run}-1/{role}.toml"),
                ),
                more => (
                    format!("{dir}/{role}-1 to {more}"),
                    format!("copy each to its machine, {run}-N/{role}.toml"),
                ),
            }
        };
        let rows = [
            servers("metaserver", metaservers as u32),
            servers("dataserver", count),
            (
                format!("{dir}/client.toml"),
                format!("the admin's client file: quarry --cluster {dir}/client.toml status"),
            ),
        ];
        let widths = rows.iter().map(|(files, _)| files.chars().count());
        let width = widths.max().unwrap_or(0);
        let lines = rows.map(|(files, step)| format!("  {files:<width$}  {step}\n"));
        format!(
            "created the files for a new cluster in {dir}:\n{}\
             To start all servers as services over SSH instead, run: quarry cluster deploy {dir}\n",
            lines.concat()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn init(dir: &Path, dataserver: &[&str], dataservers: Option<u32>) -> Init {
        Init {
            dir: dir.to_path_buf(),
            servers: Vec::new(),
            metaservers: vec!["127.0.0.1:7999".into()],
            dataservers,
            dataserver: dataserver.iter().map(|text| (*text).to_owned()).collect(),
            disks: vec!["disk-1".into(), "/srv/disk-2".into()],
            replicas: None,
            min_members: None,
            admin: None,
            dashboard: false,
        }
    }

    /// Creates the files of a cluster on the machines `a` and `b`.
    pub(super) fn new_cluster() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        let init = Init {
            servers: vec!["a".into(), " b".into()],
            metaservers: Vec::new(),
            disks: vec!["disk-1".into()],
            dashboard: true,
            ..init(folder.path(), &[], None)
        };
        init.run(&context()).unwrap();
        folder
    }

    #[test]
    fn next_steps_distinguish_one_server_from_several() {
        let one = init(Path::new("/new"), &[], Some(1)).next_steps(1, 1);
        assert!(
            one.contains("/dataserver-1  copy it to the dataserver"),
            "{one}"
        );
        let three = init(Path::new("/new"), &[], Some(3)).next_steps(3, 3);
        assert!(three.contains("/dataserver-1 to 3  copy each"), "{three}");
    }

    #[test]
    fn next_steps_are_aligned() {
        for (metaservers, count) in [(1, 1), (1, 3), (3, 12)] {
            let text = init(Path::new("/new"), &[], Some(count)).next_steps(metaservers, count);
            let column = |line: &str| line.find("copy ").or_else(|| line.find("the admin's"));
            let columns: Vec<usize> = text.lines().filter_map(column).collect();
            assert_eq!(columns, [columns[0]; 3], "{text}");
        }
    }

    fn context() -> Context {
        Context::new(None, false, "cluster")
    }

    #[test]
    fn every_file_that_init_writes_is_a_good_configuration() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("new");
        init(&dir, &["127.0.0.1:8001", "store-2"], None)
            .run(&context())
            .unwrap();
        for file in [
            "metaserver-1/metaserver.toml",
            "dataserver-1/dataserver.toml",
            "dataserver-2/dataserver.toml",
            "client.toml",
        ] {
            let check = crate::commands::servers::config::check(&dir.join(file));
            check.unwrap_or_else(|error| panic!("{file}: {error:#}"));
        }
        let run = crate::commands::servers::dataserver::Run::from_file(
            dir.join("dataserver-2/dataserver.toml"),
        );
        let server = run.settings().unwrap().server;
        assert_eq!(server.advertise.as_deref(), Some("store-2:7420"));
        assert_eq!(server.disks[1].path, Path::new("/srv/disk-2"));
        let run = crate::commands::servers::metaserver::Run::from_file(
            dir.join("metaserver-1/metaserver.toml"),
        );
        let files = run.settings().unwrap().files().unwrap();
        let seed = files.seed.unwrap();
        assert_eq!(
            (seed.replicas, seed.min_members, seed.dataservers),
            (2, 2, 2)
        );
    }

    #[test]
    fn invalid_cluster_is_rejected_before_writing() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("new");
        let good = || init(&dir, &["127.0.0.1:8001", "store-2"], None);
        let mut bad = [(); 6].map(|()| good());
        bad[0].dataserver[1] = "127.0.0.1:8001".into();
        bad[1].dataserver[1] = "127.0.0.1:7999".into();
        bad[2].metaservers.push("127.0.0.1:7999".into());
        bad[3].replicas = Some(3);
        bad[4].min_members = Some(3);
        bad[5].servers.push("a:7410".into());
        let said = [
            "both be at 127.0.0.1:8001",
            "both be at 127.0.0.1:7999",
            "both be at 127.0.0.1:7999",
            "replicas = 3: there are 2 dataservers",
            "min_members = 3 is out of range: expected 1 to 2",
            "--server takes no port",
        ];
        for (init, said) in bad.iter().zip(said) {
            let error = init.run(&context()).unwrap_err();
            assert!(
                error.is::<UsageError>() && error.to_string().contains(said),
                "{error}"
            );
            assert!(!dir.exists());
        }
        good().run(&context()).unwrap();
    }

    #[test]
    fn a_directory_in_use_is_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("x"), "mine").unwrap();
        let error = init(folder.path(), &[], Some(3))
            .run(&context())
            .unwrap_err();
        assert!(error.to_string().contains("not empty"));
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
