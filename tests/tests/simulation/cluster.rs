//! Starts real servers and clients on simulated hosts.

use crate::world::{eventually, lock, runtime};
use anyhow::{Result, ensure};
use quarry_client::{Client, ClientFile, MetaAddress, Options};
use quarry_common::identity::{Authority, Identity, PeerName};
use quarry_common::ids::{ClusterId, Gid, ServerId, Uid};
use quarry_common::wire::meta::{Liveness, User};
use quarry_dataserver::{Dataserver, DataserverConfig, DiskConfig};
use quarry_metaserver::commit::Protocol;
use quarry_metaserver::{ClusterSeed, Metaserver, MetaserverConfig};
use quarry_simulator::Host;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

const PORT: u16 = 7400;
/// Certificates outlast a simulated year.
const VALID: Duration = Duration::from_secs(800 * 86_400);

/// The largest error of a clock's rate: as fast as NTP slews.
const DRIFT_PPM: i64 = 500;

/// The size and the settings of a cluster.
#[derive(Clone, Debug)]
pub struct Shape {
    /// Precedes the names of the hosts, which must differ between clusters.
    pub prefix: String,
    pub metaservers: u32,
    /// Each has one disk.
    pub dataservers: u32,
    /// Fewer dataservers make for fewer replicas.
    pub replicas_max: u32,
    pub shards: u32,
    pub commit_protocol: Protocol,
    pub heartbeat_interval_ms: u64,
    pub session_lease_seconds: u64,
    pub doom_grace_seconds: u64,
    pub out_after_seconds: u64,
    pub collect_every_seconds: u64,
}

impl Default for Shape {
    fn default() -> Shape {
        Shape {
            prefix: String::new(),
            metaservers: 3,
            dataservers: 3,
            replicas_max: 3,
            shards: 1,
            commit_protocol: Protocol::ThreePhase,
            heartbeat_interval_ms: 100,
            session_lease_seconds: 10,
            doom_grace_seconds: 5,
            out_after_seconds: 20,
            collect_every_seconds: 20,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Server {
    pub id: ServerId,
    pub host: Host,
    pub is_metaserver: bool,
}

impl Server {
    pub fn address(self) -> SocketAddr {
        (self.host.ip(), PORT).into()
    }

    /// The state directory or the disk. A crash changes its path.
    pub fn dir(self) -> PathBuf {
        self.host.disk().join("quarry")
    }
}

/// A host for clients. Their tasks must run on it, to see its clock and its faults.
#[derive(Clone)]
pub struct Machine {
    pub host: Host,
    runtime: Handle,
}

impl Machine {
    pub fn new(name: &str) -> Machine {
        let (host, (started, handle)) = (new_host(name), std::sync::mpsc::channel());
        host.spawn(move || {
            let runtime = runtime();
            started.send(runtime.handle().clone()).unwrap();
            runtime.block_on(std::future::pending::<()>());
        });
        let runtime = handle.recv().unwrap();
        Machine { host, runtime }
    }

    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let _entered = self.runtime.enter();
        quarry_common::task::spawn(work)
    }
}

pub fn new_host(name: &str) -> Host {
    Host::new(name, rand::random_range(-DRIFT_PPM..=DRIFT_PPM))
}

pub struct Cluster {
    pub shape: Shape,
    pub authority: Authority,
    pub servers: Mutex<Vec<Server>>,
    /// The hosts of the clients that suffer random faults.
    pub client_hosts: Mutex<Vec<Host>>,
    admin: OnceLock<Client>,
}

impl Cluster {
    pub async fn start(shape: Shape) -> Cluster {
        tracing::info!("{shape:?}");
        let server = |kind, id| Server {
            id: ServerId(id),
            host: new_host(&format!("{}{kind}-{id}", shape.prefix)),
            is_metaserver: kind == "meta",
        };
        let metaservers = (1..=shape.metaservers).map(|id| server("meta", id));
        let servers: Vec<_> = metaservers
            .chain((1..=shape.dataservers).map(|id| server("data", id)))
            .collect();
        let cluster = Cluster {
            authority: Authority::create(ClusterId(rand::random()), SystemTime::now()).unwrap(),
            servers: Mutex::new(servers.clone()),
            client_hosts: Mutex::default(),
            admin: OnceLock::new(),
            shape,
        };
        servers.into_iter().for_each(|server| cluster.boot(server));
        let admin = Box::pin(Client::connect_with(
            cluster.client_file("admin"),
            Options::default(),
        ))
        .await;
        let (admin, limit) = (
            cluster.admin.get_or_init(|| admin.unwrap()),
            Duration::from_secs(60),
        );
        eventually(limit, || cluster.check_health()).await;
        for _ in 1..cluster.shape.shards {
            eventually(limit, || admin.add_shard(&[])).await;
        }
        eventually(limit, || cluster.check_health()).await;
        cluster
    }

    /// A client on the test's own host, which is never paused or cut off. Only tasks of that host may use it.
    pub fn admin(&self) -> &Client {
        self.admin.get().expect("the cluster has started")
    }

    pub fn metaservers(&self) -> Vec<Server> {
        lock(&self.servers)
            .iter()
            .copied()
            .filter(|server| server.is_metaserver)
            .collect()
    }

    pub fn dataservers(&self) -> Vec<Server> {
        lock(&self.servers)
            .iter()
            .copied()
            .filter(|server| !server.is_metaserver)
            .collect()
    }

    fn addresses(&self) -> Vec<(ServerId, String)> {
        self.metaservers()
            .iter()
            .map(|server| (server.id, server.address().to_string()))
            .collect()
    }

    fn identity(&self, name: &PeerName) -> Arc<Identity> {
        Arc::new(
            self.authority
                .issue(name, VALID, SystemTime::now())
                .unwrap(),
        )
    }

    /// A server keeps its key, from which it derives the tokens that reset its former connections.
    fn server_identity(&self, server: Server, name: &PeerName) -> Arc<Identity> {
        let path = Host::TEST.disk().join(server.host.name());
        if !path.exists() {
            std::fs::write(&path, self.identity(name).to_pem()).unwrap();
        }
        Arc::new(Identity::from_pem(&std::fs::read_to_string(path).unwrap()).unwrap())
    }

    pub fn client_file(&self, user: &str) -> ClientFile {
        let cluster = self.authority.cluster();
        ClientFile {
            cluster,
            metaservers: self
                .addresses()
                .into_iter()
                .map(|(id, address)| MetaAddress { id, address })
                .collect(),
            identity: self
                .identity(&PeerName::user(cluster, user).unwrap())
                .to_pem()
                .to_owned(),
            user: user.to_owned(),
        }
    }

    /// Adds a host with a client of the admin.
    pub async fn add_client(&self, name: &str, options: Options) -> (Machine, Client) {
        let (machine, file) = (Machine::new(name), self.client_file("admin"));
        let connect = move || Client::connect_with(file.clone(), options.clone());
        let client = machine
            .spawn(eventually(Duration::from_secs(600), connect))
            .await
            .unwrap();
        lock(&self.client_hosts).push(machine.host);
        (machine, client)
    }

    /// Starts a server that is new or has crashed.
    pub fn boot(&self, server: Server) {
        if server.is_metaserver {
            self.boot_metaserver(server)
        } else {
            serve(server, self.start_dataserver(server))
        }
    }

    fn boot_metaserver(&self, server: Server) {
        let (shape, cluster) = (&self.shape, self.authority.cluster());
        let config = MetaserverConfig {
            metaservers: self.addresses(),
            commit_protocol: shape.commit_protocol,
            heartbeat_interval_ms: shape.heartbeat_interval_ms,
            session_lease_seconds: shape.session_lease_seconds,
            doom_grace_seconds: shape.doom_grace_seconds,
            out_after_seconds: shape.out_after_seconds,
            // Tests with backups set `BACKUP_RUNNER`.
            program: Some(PathBuf::new()),
            ..MetaserverConfig::new(server.address(), server.dir())
        };
        let seed = self.admin.get().is_none().then(|| ClusterSeed {
            cluster,
            replicas: shape.dataservers.min(shape.replicas_max) as _,
            min_members: shape.dataservers.min(2) as _,
            pg_count: 8,
            dataservers: shape.dataservers,
            metaservers: self.addresses(),
            users: vec![User {
                name: "admin".to_owned(),
                uid: Uid(0),
                gids: vec![Gid(0)],
                admin: true,
            }],
        });
        let identity = self.server_identity(server, &PeerName::metaserver(cluster, server.id));
        let authority = Authority::from_pem(&self.authority.to_pem()).unwrap();
        serve(server, Metaserver::start(config, identity, authority, seed));
    }

    /// The future must run on the server's host.
    pub fn start_dataserver(
        &self,
        server: Server,
    ) -> impl Future<Output = quarry_common::Result<Dataserver>> + Send + use<> {
        let config = DataserverConfig {
            listen: server.address(),
            advertise: None,
            metaservers: self.addresses(),
            host: None,
            rack: String::new(),
            zone: String::new(),
            disks: vec![DiskConfig { path: server.dir() }],
            direct_io: true,
            replace_disk: Vec::new(),
            collect_every_seconds: self.shape.collect_every_seconds,
        };
        let identity = self.server_identity(
            server,
            &PeerName::dataserver(self.authority.cluster(), server.id),
        );
        Dataserver::start(config, identity)
    }

    /// Succeeds if every server answers, every shard has a leader, and every placement group is clean.
    pub async fn check_health(&self) -> Result<()> {
        let admin = self.admin();
        let status = Box::pin(admin.status()).await?;
        for server in self.dataservers() {
            let found = status
                .servers
                .iter()
                .find(|found| found.server == server.id);
            let is_up = found
                .is_some_and(|found| found.disks.iter().any(|disk| disk.serves == Liveness::Up));
            ensure!(is_up, "dataserver {} is down: {found:?}", server.id);
        }
        for (_, pool, groups) in &status.pools {
            ensure!(
                groups.clean == pool.pg_count,
                "pool {} is not clean: {groups:?}",
                pool.name
            );
        }
        for member in Box::pin(admin.metaservers()).await? {
            let is_whole = member.standing.as_ref().is_some_and(|log| !log.is_new);
            ensure!(
                member.votes && is_whole,
                "a metaserver does not vote: {member:?}"
            );
        }
        for shard in Box::pin(admin.shard_status()).await? {
            shard.report?;
        }
        Ok(())
    }
}

fn serve<S>(
    server: Server,
    start: impl Future<Output = quarry_common::Result<S>> + Send + 'static,
) {
    server.host.spawn(|| {
        runtime().block_on(async {
            let _server = Box::pin(start).await.expect("the server does not start");
            std::future::pending::<()>().await;
        });
    });
}
