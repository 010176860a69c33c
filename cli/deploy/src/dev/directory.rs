//! The state directory of a development cluster: its layout, its creation, and the server settings
//! derived from it.

use crate::server::bootstrap;
use crate::server::load_identity;
use anyhow::{Context as _, Result, bail};
use quarry_admin::text::format::counted;
use quarry_client::ClientFile;
use quarry_command::account;
use quarry_command::error::UsageError;
use quarry_command::parse::path::escaped;
use quarry_common::durable;
use quarry_common::identity::{Authority, Identity, PeerName, SERVER_VALID, USER_VALID};
use quarry_common::ids::{ClusterId, ServerId};
use quarry_common::input_file;
use quarry_common::wire::meta::User;
use quarry_dataserver::{DataserverConfig, DiskConfig};
use quarry_metaserver::commit::Protocol;
use quarry_metaserver::{ClusterSeed, MetaserverConfig};
use serde::{Deserialize, Deserializer, Serialize};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Default number of dataservers.
const DATASERVERS: u32 = 3;

/// Default number of metaservers.
const METASERVERS: u32 = 1;

/// Size of a metaserver's block cache, in MiB. It is small because all servers share one machine.
const CACHE_MIB: u64 = 128;

/// Development disks are small, so they scan often for uncommitted chunks.
const COLLECT_EVERY_SECONDS: u64 = 60;

/// Short, so that an experiment does not wait ten minutes for a rebuild.
const OUT_AFTER_SECONDS: u64 = 20;

/// The state directory of a development cluster.
///
/// ```text
/// dev.toml            the topology; written last, so it marks the directory as complete
/// lock                locked by the process that runs the cluster; contains its pid
/// log                 log of a detached cluster
/// control             control socket (--processes)
/// meta-1.log ...      log of each server, also data-1.log ... (--processes)
/// seed.toml           cluster seed for the metaservers (--processes)
/// seed.toml.begun-1   bootstrap marker: prevents a second bootstrap if the state is missing
/// hdfs-address        address of the running HDFS gateway (--hdfs)
/// s3-address          address of the running S3 gateway (--s3)
/// dashboard-port      port of the running dashboard
/// making              exists while the directory is being created
/// authority.pem       the cluster's certificate authority
/// client.toml         the admin's client file
/// meta-1/ ...         identity.pem and state; metaserver.toml (--processes)
/// dataserver-1/ ...   identity.pem and disk-1 ...; dataserver.toml (--processes)
/// ```
#[derive(Clone, Debug)]
pub struct DevDir {
    dir: PathBuf,
}

/// The topology given on the command line. `None` means the existing value, or the default for a
/// new cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestedTopology {
    /// Number of metaservers.
    pub metaservers: Option<u32>,
    /// Number of dataservers.
    pub dataservers: Option<u32>,
    /// Number of disks per dataserver.
    pub disks: Option<u32>,
    /// Number of metadata shards. The cluster stores it, not `dev.toml`.
    pub shards: Option<u32>,
}

/// The servers and ports of a development cluster, stored in `dev.toml`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Topology {
    /// The cluster id, as 32 hexadecimal digits.
    pub cluster: String,
    /// Number of dataservers.
    pub dataservers: u32,
    /// Number of disks per dataserver.
    pub disks: u32,
    /// One port per metaserver, chosen at creation. Earlier versions stored a single number.
    #[serde(alias = "metaserver_port", deserialize_with = "one_or_more")]
    pub metaserver_ports: Vec<u16>,
    /// One port per dataserver, chosen at creation.
    pub dataserver_ports: Vec<u16>,
    /// The admin's user name.
    pub admin: String,
}

fn one_or_more<'de, D: Deserializer<'de>>(ports: D) -> Result<Vec<u16>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Ports {
        One(u16),
        More(Vec<u16>),
    }
    Ok(match Ports::deserialize(ports)? {
        Ports::One(port) => vec![port],
        Ports::More(ports) => ports,
    })
}

/// The protocol that `QUARRY_COMMIT_PROTOCOL` selects, as it does for `quarry metaserver run`.
fn commit_protocol() -> Result<Protocol> {
    let name = std::env::var("QUARRY_COMMIT_PROTOCOL").unwrap_or_default();
    if name.is_empty() {
        return Ok(Protocol::default());
    }
    toml::Value::String(name.clone()).try_into().map_err(|_| {
        let text =
            format!("invalid QUARRY_COMMIT_PROTOCOL '{name}': expected three-phase or two-phase");
        UsageError::new(text).into()
    })
}

impl DevDir {
    /// Wraps an absolute path.
    pub fn new(dir: PathBuf) -> DevDir {
        DevDir { dir }
    }

    /// The directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The lock file.
    pub fn lock(&self) -> PathBuf {
        self.dir.join("lock")
    }

    /// Holds the port of the running dashboard.
    pub fn dashboard_port(&self) -> PathBuf {
        self.dir.join("dashboard-port")
    }

    /// Exists from the start of creation until `dev.toml` is written.
    fn creation_marker(&self) -> PathBuf {
        self.dir.join("making")
    }

    /// The cluster seed, which is written only with `--processes`.
    pub fn seed(&self) -> PathBuf {
        self.dir.join("seed.toml")
    }

    /// The log of a detached process.
    pub fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// The supervisor's control socket.
    pub fn control(&self) -> PathBuf {
        self.dir.join("control")
    }

    /// The file with the address of the running HDFS gateway.
    pub fn hdfs_address(&self) -> PathBuf {
        self.dir.join("hdfs-address")
    }

    /// The file with the address of the running S3 gateway.
    pub fn s3_address(&self) -> PathBuf {
        self.dir.join("s3-address")
    }

    /// Returns ` --dir DIR` (with the leading space) for suggested commands, or an empty string for
    /// the default directory.
    pub fn dir_flag(&self) -> String {
        if self.dir == default_dir().unwrap_or_default() {
            String::new()
        } else {
            format!(" --dir {}", self.dir.display())
        }
    }

    /// The admin's client file.
    pub fn client_file(&self) -> PathBuf {
        self.dir.join("client.toml")
    }

    /// Creates the directory with mode 0700, since it holds keys. An existing directory must be
    /// empty or hold a development cluster.
    ///
    /// # Errors
    /// The directory cannot be created, or contains unrelated files.
    pub fn make(&self) -> Result<()> {
        use std::os::unix::fs::DirBuilderExt;
        let made = std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir);
        made.with_context(|| {
            format!(
                "cannot create {} (choose another directory with --dir)",
                self.dir.display()
            )
        })?;
        let creation_marker = self.creation_marker();
        let is_made = || self.dir.join("dev.toml").exists();
        if is_made() {
            return Ok(());
        }
        if self.metaserver_dir(ServerId(1)).join("state").exists() && !is_made() {
            bail!(
                "{} contains cluster state but no dev.toml: restore that file, or choose another directory with --dir",
                self.dir.display()
            );
        }
        for entry in std::fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            // Another process may be creating the cluster, or may have been interrupted doing so.
            if name != "lost+found" && !creation_marker.exists() && !is_made() {
                bail!(
                    "{} is not a development cluster and is not empty (found {}): choose another directory with --dir",
                    self.dir.display(),
                    escaped(name.as_encoded_bytes())
                );
            }
        }
        std::fs::write(&creation_marker, "")
            .with_context(|| format!("cannot write {}", creation_marker.display()))
    }

    /// Reads the topology. Returns `None` if the cluster has not been created yet.
    ///
    /// # Errors
    /// `dev.toml` is unreadable or invalid.
    pub fn topology(&self) -> Result<Option<Topology>> {
        let path = self.dir.join("dev.toml");
        let file = match input_file::read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            other => other.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let topology: Topology = match toml::from_str(&file.text) {
            Ok(topology) => topology,
            Err(error) => bail!("{}: {}", path.display(), error.to_string().trim_end()),
        };
        if topology.metaserver_ports.is_empty() {
            bail!("{}: no metaserver port is listed", path.display());
        }
        if topology.dataserver_ports.len() != topology.dataservers as usize {
            bail!(
                "{}: lists {} ports for {} dataservers",
                path.display(),
                topology.dataserver_ports.len(),
                topology.dataservers
            );
        }
        Ok(Some(topology))
    }

    /// Loads the existing cluster, or creates one.
    ///
    /// # Errors
    /// The existing cluster is unusable or differs from the requested topology.
    pub fn load_or_create(&self, wanted: RequestedTopology) -> Result<Topology> {
        match self.topology()? {
            Some(topology) => {
                self.check(&topology, wanted)?;
                self.move_earlier_metaserver()?;
                Ok(topology)
            }
            None => self.create_cluster(wanted),
        }
    }

    /// Renames the single metaserver directory that earlier versions created.
    fn move_earlier_metaserver(&self) -> Result<()> {
        let earlier = self.dir.join("metaserver");
        let now = self.metaserver_dir(ServerId(1));
        if earlier.exists() && !now.exists() {
            std::fs::rename(&earlier, &now)
                .with_context(|| format!("cannot rename {}", earlier.display()))?;
        }
        Ok(())
    }

    /// Checks that the existing cluster matches the requested topology.
    ///
    /// # Errors
    /// [`UsageError`] if it does not.
    pub fn check(&self, topology: &Topology, wanted: RequestedTopology) -> Result<()> {
        let differs = |wanted: Option<u32>, is: u32| wanted.is_some_and(|wanted| wanted != is);
        if differs(wanted.metaservers, topology.metaserver_ports.len() as u32)
            || differs(wanted.dataservers, topology.dataservers)
            || differs(wanted.disks, topology.disks)
        {
            let text = format!(
                "the cluster in {} has {} and {} with {} each: omit --metaservers, --dataservers \
                 and --disks to start it unchanged, or create another cluster with --dir",
                self.dir.display(),
                counted(
                    topology.metaserver_ports.len() as u64,
                    "metaserver",
                    "metaservers"
                ),
                counted(topology.dataservers.into(), "dataserver", "dataservers"),
                counted(topology.disks.into(), "disk", "disks")
            );
            return Err(UsageError::new(text).into());
        }
        Ok(())
    }

    fn create_cluster(&self, wanted: RequestedTopology) -> Result<Topology> {
        // Without dev.toml, existing files are left over from an interrupted creation and hold no
        // data.
        let dataservers = wanted.dataservers.unwrap_or(DATASERVERS);
        let metaservers = wanted.metaservers.unwrap_or(METASERVERS) as usize;
        let mut metaserver_ports = free_ports(metaservers + dataservers as usize)?;
        let dataserver_ports = metaserver_ports.split_off(metaservers);
        let authority = bootstrap::authority()?;
        let topology = Topology {
            cluster: authority.cluster().to_string(),
            dataservers,
            disks: wanted.disks.unwrap_or(1),
            metaserver_ports,
            dataserver_ports,
            admin: account::caller(true).name,
        };
        bootstrap::save_authority(&authority, &self.authority_path())?;
        for (server, _) in topology.metaservers() {
            let dir = self.metaserver_dir(server);
            std::fs::create_dir_all(&dir)?;
            let name = PeerName::metaserver(authority.cluster(), server);
            bootstrap::issue_server(&authority, &name, &dir.join("identity.pem"))?;
        }
        for server in topology.servers() {
            let dir = self.dataserver_dir(server);
            std::fs::create_dir_all(&dir)?;
            let name = PeerName::dataserver(authority.cluster(), server);
            bootstrap::issue_server(&authority, &name, &dir.join("identity.pem"))?;
        }
        self.write_client_file(&authority, &topology)?;
        let text = toml::to_string(&topology)?;
        let head =
            "# Development cluster, created by 'quarry dev'. Its state is in this directory.\n";
        let path = self.dir.join("dev.toml");
        durable::replace(&path, format!("{head}{text}").as_bytes())
            .with_context(|| format!("cannot write {}", path.display()))?;
        let creation_marker = self.creation_marker();
        std::fs::remove_file(&creation_marker)
            .with_context(|| format!("cannot remove {}", creation_marker.display()))?;
        Ok(topology)
    }

    fn write_client_file(&self, authority: &Authority, topology: &Topology) -> Result<()> {
        let file = bootstrap::client_file(authority, &topology.admin, &topology.metaservers())?;
        Ok(file.save(&self.client_file())?)
    }

    /// The file with the CA's certificate and private key.
    pub fn authority_path(&self) -> PathBuf {
        self.dir.join("authority.pem")
    }

    /// A metaserver's folder.
    pub fn metaserver_dir(&self, server: ServerId) -> PathBuf {
        self.dir.join(format!("meta-{server}"))
    }

    /// A dataserver's folder.
    pub fn dataserver_dir(&self, server: ServerId) -> PathBuf {
        self.dir.join(format!("dataserver-{server}"))
    }

    /// Loads the cluster's CA.
    ///
    /// # Errors
    /// The file cannot be read or belongs to another cluster.
    pub fn authority(&self, topology: &Topology) -> Result<Authority> {
        let path = self.authority_path();
        let authority = Authority::load(&path)?;
        let cluster: ClusterId = topology.cluster.parse().map_err(anyhow::Error::msg)?;
        if authority.cluster() != cluster {
            bail!(
                "{} belongs to cluster {}, but dev.toml describes cluster {cluster}",
                path.display(),
                authority.cluster()
            );
        }
        Ok(authority)
    }

    /// Loads the admin's client file, first renewing a certificate that expires soon.
    ///
    /// # Errors
    /// The file can be neither read nor created.
    pub fn renewed_client_file(
        &self,
        authority: &Authority,
        topology: &Topology,
    ) -> Result<ClientFile> {
        let good = ClientFile::load(&self.client_file()).ok().filter(|file| {
            let identity = Identity::from_pem(&file.identity);
            file.cluster == authority.cluster()
                && identity.is_ok_and(|identity| lasts(&identity, USER_VALID))
        });
        if good.is_none() {
            self.write_client_file(authority, topology)?;
        }
        Ok(ClientFile::load(&self.client_file())?)
    }

    /// Returns a metaserver's settings and identity.
    ///
    /// # Errors
    /// The identity cannot be read or renewed.
    pub fn metaserver(
        &self,
        authority: &Authority,
        topology: &Topology,
        server: ServerId,
    ) -> Result<(MetaserverConfig, Arc<Identity>)> {
        let dir = self.metaserver_dir(server);
        let name = PeerName::metaserver(authority.cluster(), server);
        let identity = renewed(authority, &name, &dir.join("identity.pem"))?;
        let listen = local(topology.metaserver_ports[server.0 as usize - 1]);
        let config = MetaserverConfig {
            cache_mib: CACHE_MIB,
            out_after_seconds: OUT_AFTER_SECONDS,
            audit_log: std::env::var_os("QUARRY_AUDIT_LOG")
                .filter(|path| !path.is_empty() && server == ServerId(1))
                .map(Into::into),
            commit_protocol: commit_protocol()?,
            program: std::env::current_exe().ok(),
            ..MetaserverConfig::new(listen, dir)
        };
        Ok((config, identity))
    }

    /// Returns a dataserver's settings and identity.
    ///
    /// # Errors
    /// The identity cannot be read or renewed.
    pub fn dataserver(
        &self,
        authority: &Authority,
        topology: &Topology,
        server: ServerId,
    ) -> Result<(DataserverConfig, Arc<Identity>)> {
        let dir = self.dataserver_dir(server);
        let disks = (1..=topology.disks).map(|number| DiskConfig {
            path: dir.join(format!("disk-{number}")),
        });
        let config = DataserverConfig {
            listen: local(topology.dataserver_ports[server.0 as usize - 1]),
            advertise: None,
            metaservers: topology.metaservers(),
            host: Some(format!("dev-{server}")),
            rack: String::new(),
            zone: String::new(),
            disks: disks.collect(),
            direct_io: true,
            replace_disk: Vec::new(),
            collect_every_seconds: COLLECT_EVERY_SECONDS,
        };
        let name = PeerName::dataserver(authority.cluster(), server);
        let identity = renewed(authority, &name, &dir.join("identity.pem"))?;
        Ok((config, identity))
    }
}

impl Topology {
    /// The dataservers.
    pub fn servers(&self) -> impl Iterator<Item = ServerId> + use<> {
        (1..=self.dataservers).map(ServerId)
    }

    /// The metaservers and their addresses.
    pub fn metaservers(&self) -> Vec<(ServerId, String)> {
        let ports = (1..).map(ServerId).zip(&self.metaserver_ports);
        ports
            .map(|(id, port)| (id, local(*port).to_string()))
            .collect()
    }

    /// The dataservers and their addresses.
    pub fn dataserver_addresses(&self) -> Vec<(ServerId, String)> {
        let ports = self.servers().zip(&self.dataserver_ports);
        ports
            .map(|(id, port)| (id, local(*port).to_string()))
            .collect()
    }

    /// The seed from which the cluster is bootstrapped.
    pub fn seed(&self, authority: &Authority) -> ClusterSeed {
        let replicas = bootstrap::default_replicas(self.dataservers);
        let admin = User {
            name: self.admin.clone(),
            ..account::caller(true)
        };
        ClusterSeed {
            cluster: authority.cluster(),
            replicas,
            min_members: bootstrap::default_min_members(replicas),
            pg_count: bootstrap::pg_count(self.dataservers * self.disks, replicas),
            dataservers: self.dataservers,
            metaservers: self.metaservers(),
            users: vec![admin],
        }
    }
}

fn local(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Finds distinct ports that are unused for UDP and TCP. They are below the ephemeral range, so no outgoing connection
/// takes one while the cluster is stopped.
fn free_ports(count: usize) -> Result<Vec<u16>> {
    let first = 10_000;
    let end = 20_000;
    let start = rand::random_range(first..end);
    let is_free = |port: &u16| {
        UdpSocket::bind(local(*port)).is_ok() && TcpListener::bind(local(*port)).is_ok()
    };
    let candidates = (start..end).chain(first..start);
    let ports: Vec<u16> = candidates.filter(is_free).take(count).collect();
    anyhow::ensure!(
        ports.len() == count,
        "cannot find {count} free ports from {first} to {end} on 127.0.0.1"
    );
    Ok(ports)
}

/// Whether a certificate has more than a third of its lifetime left.
fn lasts(identity: &Identity, valid: Duration) -> bool {
    let left = |end: SystemTime| end.duration_since(SystemTime::now()).unwrap_or_default();
    identity.expires_at().is_ok_and(|end| left(end) > valid / 3)
}

/// Loads a server's identity, first renewing it if it expires soon.
fn renewed(authority: &Authority, name: &PeerName, path: &Path) -> Result<Arc<Identity>> {
    let identity = load_identity(path)?;
    if lasts(&identity, SERVER_VALID) {
        return Ok(identity);
    }
    bootstrap::issue_server(authority, name, path)?;
    load_identity(path)
}

/// `$XDG_DATA_HOME/quarry/dev`, or the same under `~/.local/share`.
///
/// # Errors
/// [`UsageError`] if there is no home directory.
pub fn default_dir() -> Result<PathBuf> {
    let folder = |name: &str| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let data =
        folder("XDG_DATA_HOME").or_else(|| folder("HOME").map(|home| home.join(".local/share")));
    match data {
        Some(data) => Ok(data.join("quarry/dev")),
        None => Err(UsageError::new(
            "neither XDG_DATA_HOME nor HOME is set: choose a state directory with --dir",
        )
        .into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_made_once_and_keeps_its_ports() {
        let folder = tempfile::tempdir().unwrap();
        let dev_dir = DevDir::new(folder.path().join("dev"));
        dev_dir.make().unwrap();
        assert_eq!(dev_dir.topology().unwrap(), None);
        let wanted = RequestedTopology {
            metaservers: Some(3),
            dataservers: Some(2),
            ..RequestedTopology::default()
        };
        let topology = dev_dir.load_or_create(wanted).unwrap();
        assert_eq!(
            dev_dir
                .load_or_create(RequestedTopology::default())
                .unwrap(),
            topology
        );
        let authority = dev_dir.authority(&topology).unwrap();
        let file = dev_dir.renewed_client_file(&authority, &topology).unwrap();
        let addresses = file.metaservers.iter().map(|known| known.address.clone());
        let ports = topology.metaserver_ports.iter();
        assert!(addresses.eq(ports.map(|port| format!("127.0.0.1:{port}"))));
        let (config, identity) = dev_dir
            .metaserver(&authority, &topology, ServerId(3))
            .unwrap();
        assert_eq!(config.dir, dev_dir.dir().join("meta-3"));
        assert_eq!(identity.name().id(), "3");
        let (config, identity) = dev_dir
            .dataserver(&authority, &topology, ServerId(2))
            .unwrap();
        assert_eq!(config.check(), Ok(()));
        assert_eq!(config.host_label(), "dev-2");
        assert_eq!(identity.name().id(), "2");
        let seed = topology.seed(&authority);
        assert_eq!(
            (seed.replicas, seed.min_members, seed.users[0].admin),
            (2, 2, true)
        );
    }

    #[test]
    fn another_shape_is_refused_with_the_remedy() {
        let folder = tempfile::tempdir().unwrap();
        let dev_dir = DevDir::new(folder.path().to_path_buf());
        dev_dir.make().unwrap();
        dev_dir
            .load_or_create(RequestedTopology::default())
            .unwrap();
        let differ = |metaservers, dataservers| RequestedTopology {
            metaservers,
            dataservers,
            ..RequestedTopology::default()
        };
        for wanted in [differ(None, Some(4)), differ(Some(3), None)] {
            let error = dev_dir.load_or_create(wanted).unwrap_err();
            assert!(
                error.is::<UsageError>() && error.to_string().contains("--dir"),
                "{error}"
            );
        }
    }

    #[test]
    fn state_without_its_plan_is_not_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let dev_dir = DevDir::new(folder.path().to_path_buf());
        std::fs::create_dir_all(folder.path().join("meta-1/state")).unwrap();
        for begun in [false, true] {
            if begun {
                std::fs::write(dev_dir.creation_marker(), "").unwrap();
            }
            let error = dev_dir.make().unwrap_err().to_string();
            assert!(error.contains("restore that file"), "{error}");
        }
    }

    #[test]
    fn foreign_directory_is_rejected_and_interrupted_creation_resumes() {
        let folder = tempfile::tempdir().unwrap();
        let dev_dir = DevDir::new(folder.path().to_path_buf());
        std::fs::write(dev_dir.client_file(), "another cluster's").unwrap();
        let error = dev_dir.make().unwrap_err().to_string();
        assert!(
            error.contains("client.toml") && error.contains("--dir"),
            "{error}"
        );
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
        std::fs::remove_file(dev_dir.client_file()).unwrap();
        std::fs::create_dir(folder.path().join("lost+found")).unwrap();
        dev_dir.make().unwrap();
        std::fs::write(dev_dir.authority_path(), "half of").unwrap();
        dev_dir.make().unwrap();
        let topology = dev_dir
            .load_or_create(RequestedTopology::default())
            .unwrap();
        dev_dir.make().unwrap();
        assert_eq!(
            dev_dir
                .load_or_create(RequestedTopology::default())
                .unwrap(),
            topology
        );
        assert!(!dev_dir.creation_marker().exists());
    }

    #[test]
    fn a_cluster_of_an_earlier_version_is_taken_over() {
        let folder = tempfile::tempdir().unwrap();
        let dev_dir = DevDir::new(folder.path().to_path_buf());
        dev_dir.make().unwrap();
        let topology = dev_dir
            .load_or_create(RequestedTopology::default())
            .unwrap();
        let path = folder.path().join("dev.toml");
        let now = format!("metaserver_ports = [{}]", topology.metaserver_ports[0]);
        let earlier = format!("metaserver_port = {}", topology.metaserver_ports[0]);
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains(&now), "{text}");
        std::fs::write(&path, text.replace(&now, &earlier)).unwrap();
        std::fs::rename(
            folder.path().join("meta-1"),
            folder.path().join("metaserver"),
        )
        .unwrap();
        assert_eq!(
            dev_dir
                .load_or_create(RequestedTopology::default())
                .unwrap(),
            topology
        );
        let authority = dev_dir.authority(&topology).unwrap();
        assert!(
            dev_dir
                .metaserver(&authority, &topology, ServerId(1))
                .is_ok()
        );
    }
}
