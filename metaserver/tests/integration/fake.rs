//! An in-process metaserver with fake dataservers. They have no disks, but register, send heartbeats, answer pings and
//! confirm chunks as the test directs.
#![allow(dead_code, missing_docs)]

use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::identity::{Authority, Identity, PeerName, SERVER_VALID, USER_VALID};
use quarry_common::ids::{
    ChunkId, ClusterId, DiskId, Epoch, Gid, InodeId, OpenNumber, PgId, PoolId, RequestNumber,
    ServerId, SessionId, ShardId, Uid, Version,
};
use quarry_common::map::{ClusterMap, MapUpdate, Row};
use quarry_common::net::{self, Connection, Endpoint, Peer, Peers};
use quarry_common::token::receipt::Durable;
use quarry_common::token::{Key, Receipt};
use quarry_common::wire::data::{DataReply, DataRequest};
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::{
    AdminOp, DiskReport, Heartbeat, MetaAnswer, MetaBody, MetaReply, MetaRequest, Op, OpReply,
    Registration, User,
};
use quarry_common::{Code, Error, Result, codec};
use quarry_metaserver::{ClusterSeed, Metaserver, MetaserverConfig};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::task::JoinHandle;

pub const CLUSTER: ClusterId = ClusterId(*b"a test's cluster");
pub const POOL: PoolId = PoolId(1);

/// The size of each disk.
pub const DISK_LEN: u64 = 1 << 40;

const WAIT: Duration = Duration::from_secs(60);

/// Runs the body of a test that waits for leases or timeouts in simulated time.
pub fn simulate(body: impl AsyncFnOnce() + Send + 'static) {
    quarry_simulator::test(|| {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(body());
    });
}

/// A metaserver, and a client of it.
pub struct Cluster {
    pub dir: tempfile::TempDir,
    pub authority: Authority,
    pub metaserver: Metaserver,
    config: MetaserverConfig,
    pub address: SocketAddr,
    pub client: Link,
    pub session: SessionId,
    number: AtomicU64,
}

/// A peer's connection to the metaserver.
#[derive(Clone)]
pub struct Link {
    peers: Peers,
    address: SocketAddr,
}

impl Link {
    async fn peer(&self) -> Result<Peer> {
        let name = PeerName::metaserver(CLUSTER, ServerId(1));
        self.peers.get(&name, self.address).await
    }

    pub async fn ask(&self, body: MetaBody) -> Result<MetaReply> {
        self.ask_having_seen(Version(0), body).await
    }

    pub async fn ask_having_seen(&self, seen: Version, body: MetaBody) -> Result<MetaReply> {
        let request = MetaRequest {
            shard: ShardId::FIRST,
            seen,
            act_as: None,
            opened: Vec::new(),
            body,
        };
        let requests = self.peer().await?.requests;
        let answer = requests.call(codec::encode(&request).into(), WAIT).await?;
        codec::decode::<MetaAnswer>("an answer", &answer)?.result
    }
}

impl Cluster {
    /// A pool of `pg_count` groups with three replicas, of which two are enough to write.
    pub async fn start(pg_count: u32, dataservers: u32, out_after_seconds: u64) -> Cluster {
        Cluster::start_with(pg_count, dataservers, out_after_seconds, None).await
    }

    /// Like [`Cluster::start`], with a `program` that makes backups.
    pub async fn start_with(
        pg_count: u32,
        dataservers: u32,
        out_after_seconds: u64,
        program: Option<PathBuf>,
    ) -> Cluster {
        let authority = Authority::create(CLUSTER, SystemTime::now()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let config = MetaserverConfig {
            cache_mib: 16,
            out_after_seconds,
            program,
            ..MetaserverConfig::new("127.0.0.1:0".parse().unwrap(), dir.path().to_path_buf())
        };
        let seed = ClusterSeed {
            cluster: CLUSTER,
            replicas: 3,
            min_members: 2,
            pg_count,
            dataservers,
            metaservers: vec![(ServerId(1), "127.0.0.1:1".into())],
            users: vec![User {
                name: "ann".into(),
                uid: Uid(1000),
                gids: vec![Gid(1000)],
                admin: true,
            }],
        };
        let name = PeerName::metaserver(CLUSTER, ServerId(1));
        let identity = issue(&authority, &name, SERVER_VALID);
        let copy = Authority::from_pem(&authority.to_pem()).unwrap();
        let metaserver = Metaserver::start(config.clone(), identity, copy, Some(seed))
            .await
            .unwrap();
        let address = metaserver.local_addr().unwrap();
        let config = MetaserverConfig {
            listen: address,
            ..config
        };
        let user = PeerName::user(CLUSTER, "ann").unwrap();
        let endpoint = Endpoint::client(issue(&authority, &user, USER_VALID)).unwrap();
        let peers = Peers::new(endpoint);
        let client = Link { peers, address };
        // The pool keeps its `pg_count`, however many disks register.
        let pause = AdminOp::Balance(quarry_common::wire::meta::balance::BalanceOp::Pause);
        client.ask(MetaBody::Admin(pause)).await.unwrap();
        Cluster {
            dir,
            authority,
            metaserver,
            config,
            address,
            client,
            session: SessionId(0),
            number: AtomicU64::new(1),
        }
    }

    /// Another connection of the cluster's user.
    pub fn other_client(&self) -> Link {
        let user = PeerName::user(CLUSTER, "ann").unwrap();
        let endpoint = Endpoint::client(issue(&self.authority, &user, USER_VALID)).unwrap();
        Link {
            peers: Peers::new(endpoint),
            address: self.address,
        }
    }

    /// A process with the identity of a dataserver, which has sent no request yet.
    pub fn process_of(&self, server: ServerId) -> (Endpoint, Link) {
        let name = PeerName::dataserver(CLUSTER, server);
        let identity = issue(&self.authority, &name, SERVER_VALID);
        let listen = "127.0.0.1:0".parse().unwrap();
        let endpoint = Endpoint::server(identity, listen, |_, _| true).unwrap();
        let endpoint = endpoint.offering(quarry_common::wire::Revision::LATEST);
        let link = Link {
            peers: Peers::new(endpoint.clone()),
            address: self.address,
        };
        (endpoint, link)
    }

    /// The leader's warnings about dataservers. Others may concern the disk of the test computer.
    pub async fn warnings(&self) -> Vec<String> {
        let warnings = MetaBody::Admin(AdminOp::Warnings);
        let mut warnings = match self.client.ask(warnings).await.unwrap() {
            MetaReply::Admin(AdminReply::Warnings(warnings)) => warnings,
            other => panic!("{other:?}"),
        };
        warnings.retain(|warning| warning.contains("dataserver"));
        warnings
    }

    pub async fn open_session(&mut self) {
        let MetaReply::Session { session, .. } =
            self.client.ask(MetaBody::OpenSession).await.unwrap()
        else {
            panic!("no session");
        };
        self.session = session;
    }

    /// A request with a new number.
    pub fn mutation(&self, op: Op) -> MetaBody {
        MetaBody::Mutate {
            session: self.session,
            number: RequestNumber(self.number.fetch_add(1, Ordering::SeqCst)),
            answered_below: RequestNumber(1),
            op,
        }
    }

    pub async fn mutate(&self, op: Op) -> Result<OpReply> {
        match self.client.ask(self.mutation(op)).await? {
            MetaReply::Done(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    /// A chunk id of the session.
    pub async fn chunk(&self) -> ChunkId {
        match self
            .mutate(Op::GrantRange {
                pool: POOL,
                count: 1,
            })
            .await
        {
            Ok(OpReply::Range(grant)) => grant.range.first,
            other => panic!("{other:?}"),
        }
    }

    pub async fn file(&self, name: &str) -> InodeId {
        let op = Op::Create {
            parent: self.home().await,
            name: name.as_bytes().to_vec(),
            mode: 0o644.into(),
            exclusive: true,
        };
        match self.mutate(op).await {
            Ok(OpReply::Attr(attr)) => attr.inode,
            other => panic!("{other:?}"),
        }
    }

    async fn home(&self) -> InodeId {
        // An admin may write anywhere.
        InodeId::ROOT
    }

    pub async fn map(&self) -> ClusterMap {
        let mut map = ClusterMap::default();
        let body = MetaBody::Map {
            since: Epoch::ZERO,
            from: None,
        };
        let MetaReply::Map(update) = self.client.ask(body).await.unwrap() else {
            panic!("no map");
        };
        let whole: MapUpdate = update;
        map.apply(whole).unwrap();
        map
    }

    pub async fn row(&self, pg: PgId) -> Row {
        self.map().await.rows[&POOL][pg.0 as usize].clone()
    }

    /// Waits until the map meets a condition, and returns how long that took.
    pub async fn until(&self, what: &str, holds: impl Fn(&ClusterMap) -> bool) -> Duration {
        let began = Instant::now();
        loop {
            let map = self.map().await;
            if holds(&map) {
                return began.elapsed();
            }
            assert!(began.elapsed() < Duration::from_secs(20), "{what}: {map:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Restarts the metaserver at the same address.
    pub async fn restart(self) -> Cluster {
        self.metaserver.stop().await.unwrap();
        let name = PeerName::metaserver(CLUSTER, ServerId(1));
        let identity = issue(&self.authority, &name, SERVER_VALID);
        let began = Instant::now();
        // Requests that were under way may hold its port for a moment.
        let metaserver = loop {
            let copy = Authority::from_pem(&self.authority.to_pem()).unwrap();
            let (config, identity) = (self.config.clone(), Arc::clone(&identity));
            match Metaserver::start(config, identity, copy, None).await {
                Ok(metaserver) => break metaserver,
                Err(error) => assert!(began.elapsed() < WAIT, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        Cluster { metaserver, ..self }
    }

    pub async fn stop(self) {
        self.metaserver.stop().await.unwrap();
    }
}

fn issue(authority: &Authority, name: &PeerName, valid: Duration) -> Arc<Identity> {
    Arc::new(authority.issue(name, valid, SystemTime::now()).unwrap())
}

/// How a dataserver answers `Confirm`.
#[derive(Clone, Debug, PartialEq)]
pub enum Confirms {
    /// The dataserver signs.
    Signs,
    /// With this error.
    Refuses(Code),
    /// The dataserver never replies.
    Never,
}

/// A dataserver with one disk.
pub struct Dataserver {
    pub server: ServerId,
    pub disk: DiskId,
    pub key: Key,
    pub link: Link,
    endpoint: Endpoint,
    state: Arc<State>,
    beating: Option<JoinHandle<()>>,
}

struct State {
    /// Bytes that are free on its disk.
    free: AtomicU64,
    disk: Mutex<Option<(DiskId, Key)>>,
    confirms: Mutex<Confirms>,
    asked: Mutex<Vec<(ChunkId, Epoch)>>,
    pings: AtomicU64,
}

impl Dataserver {
    pub async fn start(cluster: &Cluster, server: u32) -> Dataserver {
        let server = ServerId(server);
        let (endpoint, link) = cluster.process_of(server);
        let state = Arc::new(State {
            free: AtomicU64::new(DISK_LEN),
            disk: Mutex::default(),
            confirms: Mutex::new(Confirms::Signs),
            asked: Mutex::default(),
            pings: AtomicU64::new(0),
        });
        let (accepting, served) = (endpoint.clone(), Arc::clone(&state));
        tokio::spawn(async move {
            while let Some(connection) = accepting.accept().await {
                tokio::spawn(serve(connection, Arc::clone(&served)));
            }
        });
        let registration = Registration {
            address: endpoint.local_addr().unwrap().to_string(),
            host: format!("host-{server}"),
            rack: String::new(),
            zone: String::new(),
            disks: vec![report(None)],
        };
        let body = MetaBody::Register(registration);
        let MetaReply::Registered(registered) = link.ask(body).await.unwrap() else {
            panic!("not registered");
        };
        let (disk, key) = (registered.disks[0], registered.keys.receipt.unwrap());
        *state.disk.lock().unwrap() = Some((disk, key.clone()));
        let mut dataserver = Dataserver {
            server,
            disk,
            key,
            link,
            endpoint,
            state,
            beating: None,
        };
        dataserver.beat();
        dataserver
    }

    /// Sends heartbeats from now on.
    pub fn beat(&mut self) {
        let (link, disk, state) = (self.link.clone(), self.disk, Arc::clone(&self.state));
        self.beating = Some(tokio::spawn(async move {
            loop {
                let report = DiskReport {
                    free: state.free.load(Ordering::SeqCst),
                    ..report(Some(disk))
                };
                let heartbeat = Heartbeat {
                    epoch: Epoch::ZERO,
                    disks: vec![report],
                };
                let _ = link.ask(MetaBody::Heartbeat(heartbeat)).await;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }));
    }

    /// Stops the heartbeats, but still answers requests.
    pub fn hush(&mut self) {
        if let Some(beating) = self.beating.take() {
            beating.abort();
        }
    }

    /// Introduces itself at an address.
    pub async fn introduce(&self, address: &str) -> Result<MetaReply> {
        introduce(&self.endpoint, &self.link, address).await
    }

    pub fn address(&self) -> String {
        self.endpoint.local_addr().unwrap().to_string()
    }

    /// Stops without a shutdown notice.
    pub async fn die(&mut self) {
        self.hush();
        self.endpoint.close("killed").await;
    }

    /// Sets the free bytes of its disk.
    pub fn has_free(&self, len: u64) {
        self.state.free.store(len, Ordering::SeqCst);
    }

    pub fn confirms(&self, how: Confirms) {
        *self.state.confirms.lock().unwrap() = how;
    }

    /// The confirmations that it was asked for since this was last called.
    pub fn asked(&self) -> Vec<(ChunkId, Epoch)> {
        std::mem::take(&mut self.state.asked.lock().unwrap())
    }

    pub fn pings(&self) -> u64 {
        self.state.pings.load(Ordering::SeqCst)
    }
}

pub async fn introduce(endpoint: &Endpoint, link: &Link, address: &str) -> Result<MetaReply> {
    let body = MetaBody::Introduce {
        address: address.to_owned(),
        process: endpoint.process(),
    };
    link.ask(body).await
}

fn report(disk: Option<DiskId>) -> DiskReport {
    DiskReport {
        disk,
        path: "/disk".into(),
        replaces_lost: false,
        previous_open: OpenNumber(0),
        open_number: OpenNumber(1),
        total: DISK_LEN,
        free: DISK_LEN,
        chunks: 0,
        failed: None,
        trash: 0,
        lost: 0,
        copied: 0,
    }
}

async fn serve(connection: Connection, state: Arc<State>) {
    while let Ok((_, send, recv)) = connection.accept().await {
        let state = Arc::clone(&state);
        tokio::spawn(net::serve(send, recv, 64, move |payload: Bytes| {
            let state = Arc::clone(&state);
            async move {
                let answer = answer(&state, &payload).await;
                Bytes::from(codec::encode(&answer))
            }
        }));
    }
}

async fn answer(state: &State, payload: &[u8]) -> Result<DataReply> {
    match codec::decode::<DataRequest>("a request", payload)? {
        DataRequest::Ping => {
            state.pings.fetch_add(1, Ordering::SeqCst);
            Ok(DataReply::Pong)
        }
        DataRequest::Confirm {
            disk,
            pool,
            chunk,
            epoch,
            len,
            crc,
        } => {
            state.asked.lock().unwrap().push((chunk, epoch));
            let how = state.confirms.lock().unwrap().clone();
            match how {
                Confirms::Signs => {}
                Confirms::Refuses(code) => return Err(Error::new(code, "as the test says")),
                Confirms::Never => std::future::pending().await,
            }
            let (own, key) = state.disk.lock().unwrap().clone().unwrap();
            assert_eq!(own, disk);
            let durable = Durable {
                pool,
                chunk,
                epoch,
                len,
                crc,
            };
            Ok(DataReply::Written {
                macs: vec![durable.sign(&key, disk)],
            })
        }
        other => Err(Error::malformed(format!("{other:?}"))),
    }
}

/// A receipt in which these dataservers sign that a chunk of five bytes is durable.
pub fn receipt<'a>(
    chunk: ChunkId,
    epoch: Epoch,
    members: impl IntoIterator<Item = &'a Dataserver>,
) -> Receipt {
    receipt_of_len(chunk, 5, epoch, members)
}

pub fn receipt_of_len<'a>(
    chunk: ChunkId,
    len: u32,
    epoch: Epoch,
    members: impl IntoIterator<Item = &'a Dataserver>,
) -> Receipt {
    let durable = Durable {
        pool: POOL,
        chunk,
        epoch,
        len,
        crc: Crc(7),
    };
    let signatures = members
        .into_iter()
        .map(|one| durable.sign(&one.key, one.disk));
    durable.receipt(signatures.collect())
}
