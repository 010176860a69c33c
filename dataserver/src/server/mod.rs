//! Runs a dataserver: inspects, opens and registers its disks, serves requests, and shuts down.

mod admission;
mod certificate;
pub mod dispatch;
mod encryption;
pub mod heartbeat;
#[doc(hidden)]
pub mod hollow;
mod monitor;
mod new_disks;
mod poll;
mod read_encryption;
mod removal;
mod reports;
mod slots;
pub mod startup;

use crate::config::{DataserverConfig, DataserverOptions};
use crate::disk::directory::contacts;
use crate::disk::{blocking, size_thread_pools};
use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::node::membership::Membership;
use crate::read::files::{self, Files};
use crate::recovery;
use crate::server::slots::Slots;
use crate::server::startup::{Directories, Opening};
use quarry_common::identity::{Identity, PeerName, Role};
use quarry_common::ids::{DiskId, Epoch, ProcessNumber, ServerId};
use quarry_common::net::{Dial, Endpoint, Relay};
use quarry_common::task;
use quarry_common::wire::Revision;
use quarry_common::wire::meta::recovery::Incarnation;
use quarry_common::wire::meta::{DiskReport, MetaBody, MetaReply, Registered, Registration};
use quarry_common::{Code, Error, Kind, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The retry interval for registration.
const REGISTER_EVERY: Duration = Duration::from_millis(300);

/// The timeout for registration, which needs a write to the metaservers' log.
const REGISTER_WAIT: Duration = Duration::from_secs(5);

/// How often waiting for the metaservers is logged.
const LOG_EVERY: Duration = Duration::from_secs(3);

/// How long startup waits for the first heartbeat reply, without which writes are refused.
const FIRST_BEAT_WAIT: Duration = Duration::from_secs(2);

/// How long shutdown waits for streams to end.
const STOP_WAIT: Duration = Duration::from_secs(5);

/// How long startup and shutdown wait for a disk. One that is hung or still recovering joins the others later.
const DISK_WAIT: Duration = Duration::from_secs(10);

/// A running dataserver.
pub struct Dataserver {
    node: Arc<Node>,
    endpoint: Endpoint,
    address: SocketAddr,
    cancel: CancellationToken,
    tasks: TaskTracker,
    beats: JoinHandle<()>,
    slots: Arc<Slots>,
}

impl Dataserver {
    /// Opens the disks, registers with the metaservers (waiting for them indefinitely), formats new directories, and
    /// starts serving. Needs a multi-threaded tokio runtime. Dropping the future early closes the disks.
    ///
    /// # Errors
    /// `Configuration` and others whose text says what to fix: an address in use, a directory with another cluster's
    /// disk or unrelated files, two copies of a disk, a second process with this identity, or the metaservers' refusal
    /// of all disks.
    pub async fn start(config: DataserverConfig, identity: Arc<Identity>) -> Result<Dataserver> {
        Dataserver::start_with(config, DataserverOptions::default(), identity).await
    }

    /// Like [`Dataserver::start`], with further settings.
    ///
    /// # Errors
    /// As [`Dataserver::start`].
    pub async fn start_with(
        config: DataserverConfig,
        options: DataserverOptions,
        identity: Arc<Identity>,
    ) -> Result<Dataserver> {
        Dataserver::start_boxed(config, options, identity).await
    }

    /// A future is compiled in the crate that polls it, with every task that it spawns. The trait object makes that
    /// this crate, once, instead of each crate that starts a dataserver.
    #[inline(never)]
    fn start_boxed(
        config: DataserverConfig,
        options: DataserverOptions,
        identity: Arc<Identity>,
    ) -> Pin<Box<dyn Future<Output = Result<Dataserver>> + Send>> {
        Box::pin(Dataserver::start_unboxed(config, options, identity))
    }

    async fn start_unboxed(
        config: DataserverConfig,
        options: DataserverOptions,
        identity: Arc<Identity>,
    ) -> Result<Dataserver> {
        config.check()?;
        options.check()?;
        size_thread_pools(config.disks.len());
        let name = identity.name().clone();
        if name.role != Role::Dataserver {
            let text = format!(
                "{name} is the identity of a {}, not of a dataserver",
                name.role
            );
            return Err(Error::new(Code::Configuration, text));
        }
        let endpoint = Endpoint::server(identity, config.listen, may_connect)?;
        let address = endpoint.local_addr()?;
        let dial = Dial::with_relays(endpoint.offering(Revision::LATEST));
        let (noted, saved) = read_hints(&config).await;
        // A configured address overrides a saved one.
        let known = noted.into_iter().chain(config.metaservers.iter().cloned());
        let metaservers = Metaservers::new(dial.clone(), name.cluster, known);
        metaservers.follower().remember(saved.into_iter());

        let (directories, late, registered) =
            disks(&config, &name, (address, endpoint.process()), &metaservers).await?;
        let mut rules = admission::Rules::new(endpoint.clone());
        rules.apply(insist(&metaservers, rules.request()).await)?;
        let membership = Membership::new(registered.keys);
        let disks = directories.into_disks();
        metaservers.follower().attach(disks.list().iter());
        if disks.list().is_empty() {
            tracing::error!(
                "this dataserver has no working disk: it stores nothing until you fix a disk and reload it"
            );
        }
        let (files, callers) = match Files::listen() {
            Ok((files, listener)) => (Some(files), Some(listener)),
            Err(error) => {
                tracing::warn!(
                    "cannot open a Unix socket, so clients on this host read over the network: {error}"
                );
                (None, None)
            }
        };
        let node = Arc::new(Node::new(name.cluster, membership, disks, dial, files));
        node.set_options(options);
        node.notices.set_level(rules.level);
        if config.host.is_none() {
            node.probes.host_name.get_or_init(|| config.host_label());
        }
        // The periodic report repeats this, and shows its errors.
        drop(reports::send_classes(&node, &metaservers).await);

        let cancel = CancellationToken::new();
        let tasks = TaskTracker::new();
        let slots = Arc::new(Slots {
            node: Arc::clone(&node),
            metaservers: metaservers.clone(),
            server: name.server_id()?,
            registration: registration(&config, address, Vec::new()),
            config: tokio::sync::watch::Sender::new(config.clone()),
            started: Default::default(),
            encryption: Default::default(),
            stop: cancel.clone(),
            tasks: tasks.clone(),
        });
        slots.start(&config, late);
        tasks.spawn(
            cancel
                .clone()
                .run_until_cancelled_owned(encryption::report(Arc::clone(&slots))),
        );
        let classes = reports::repeat_classes(Arc::clone(&node), metaservers.clone());
        tasks.spawn(cancel.clone().run_until_cancelled_owned(classes));
        let polls = poll::run(Arc::clone(&node), metaservers.clone());
        tasks.spawn(cancel.clone().run_until_cancelled_owned(Box::pin(polls)));
        let reporting = reports::run(Arc::clone(&node), metaservers.clone());
        tasks.spawn(cancel.clone().run_until_cancelled_owned(reporting));
        let workers = node.workers.clone();
        let renewal = certificate::keep_renewed(endpoint.clone(), metaservers.clone(), workers);
        tasks.spawn(cancel.clone().run_until_cancelled_owned(Box::pin(renewal)));
        let asked = metaservers.clone();
        let ends = cancel.clone();
        tasks.spawn(admission::run(rules, Arc::clone(&node), asked, ends));
        let labels = registration(&config, address, Vec::new());
        let following = recovery::run(Arc::clone(&node), metaservers.clone(), labels);
        tasks.spawn(
            cancel
                .clone()
                .run_until_cancelled_owned(Box::pin(following)),
        );
        let beats = heartbeat::run(Arc::clone(&node), metaservers, cancel.clone());
        let beats = tasks.spawn(beats);
        if !node.membership.wait_for_lease(FIRST_BEAT_WAIT).await {
            tracing::warn!("no heartbeat has succeeded yet: writes are refused until one does");
        }
        let tcp = crate::read::tcp::listen(Arc::clone(&node.tcp), address);
        tasks.spawn(cancel.clone().run_until_cancelled_owned(tcp));
        let accepting = accept(Arc::clone(&node), endpoint.clone(), tasks.clone());
        let ends = cancel.clone();
        tasks.spawn(async move { ends.run_until_cancelled(accepting).await });
        if let Some(callers) = callers {
            let handing_out = files::hand_out(Arc::clone(&node), callers, tasks.clone());
            let ends = cancel.clone();
            tasks.spawn(async move { ends.run_until_cancelled(handing_out).await });
        }
        let sweeping = crate::probe::drop_unused_connections(Arc::clone(&node));
        tasks.spawn(cancel.clone().run_until_cancelled_owned(sweeping));
        let metrics = crate::metrics::publish(Arc::clone(&node));
        tasks.spawn(cancel.clone().run_until_cancelled_owned(metrics));
        tracing::info!("{name} is listening on {address}");
        Ok(Dataserver {
            node,
            endpoint,
            address,
            cancel,
            tasks,
            beats,
            slots,
        })
    }

    /// Applies `options`, and the `disks` and `replace_disk` of `config`. Disks are opened and closed in the background.
    ///
    /// # Errors
    /// `Configuration` for an invalid value, in which case nothing changes.
    pub fn reload(&self, config: &DataserverConfig, options: DataserverOptions) -> Result<()> {
        config.check()?;
        options.check()?;
        let applied = DataserverConfig {
            disks: config.disks.clone(),
            replace_disk: config.replace_disk.clone(),
            ..self.slots.config.borrow().clone()
        };
        if applied != *config {
            tracing::warn!(
                "changes to addresses, labels, 'direct_io' and 'collect_every_seconds' need a restart"
            );
        }
        size_thread_pools(applied.disks.len());
        self.node.set_options(options);
        self.slots.reload(applied);
        Ok(())
    }

    /// The address on which the dataserver listens.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// The dataserver's shared state, for status and tests.
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Shuts down: stops accepting connections and sending heartbeats, notifies the metaservers, closes all streams,
    /// and then stops the disks. Acknowledged data is durable even without a clean shutdown.
    ///
    /// # Errors
    /// Those of the disks; all of them are stopped anyway.
    pub async fn stop(self) -> Result<()> {
        self.cancel.cancel();
        // Wait for the shutdown notice. The join could only fail with a panic, which is not expected.
        let _ = self.beats.await;
        self.endpoint.close("the dataserver is stopping").await;
        self.tasks.close();
        if tokio::time::timeout(STOP_WAIT, self.tasks.wait())
            .await
            .is_err()
        {
            tracing::warn!("stopping with some streams still open");
        }
        let mut stopping = Vec::new();
        for disk in self.node.disks.list() {
            // Each on its own thread, which also drops the last handle: that writes to the disk too.
            self.node.disks.remove(&disk, "the dataserver has stopped");
            stopping.push((
                disk.identity().disk,
                task::spawn_blocking(move || disk.stop()),
            ));
        }
        let until = tokio::time::Instant::now() + DISK_WAIT;
        let mut result = Ok(());
        for (disk, stopped) in stopping {
            match tokio::time::timeout_at(until, stopped).await {
                Ok(Ok(stopped)) => result = result.and(stopped),
                _ => tracing::warn!("stopping without disk {disk}, which is not responding"),
            }
        }
        result
    }
}

/// Reads the metaserver addresses and the incarnations from the disks that respond.
async fn read_hints(config: &DataserverConfig) -> (Vec<(ServerId, String)>, Vec<Incarnation>) {
    let mut reading = Vec::new();
    for disk in &config.disks {
        let path = disk.path.clone();
        reading.push(task::spawn_blocking(move || {
            (contacts::read(&path), recovery::saved::read(&path))
        }));
    }
    let mut addresses = Vec::new();
    let mut incarnations = Vec::new();
    let until = tokio::time::Instant::now() + DISK_WAIT;
    for read in reading {
        if let Ok(Ok((noted, saved))) = tokio::time::timeout_at(until, read).await {
            addresses.extend(noted);
            incarnations.extend(saved);
        }
    }
    (addresses, incarnations)
}

/// Accepts users, dataservers and metaservers. Each request is authorized separately, by capability or by role.
fn may_connect(name: &PeerName, _hash: &[u8; 32]) -> bool {
    match name.role {
        Role::User | Role::Dataserver | Role::Metaserver => true,
        Role::Join => false,
    }
}

async fn accept(node: Arc<Node>, endpoint: Endpoint, tasks: TaskTracker) {
    let mapped = Arc::clone(&node);
    let relay = Relay::new(node.dial.clone(), move || {
        mapped.membership.map().topology.clone()
    });
    while let Some(connection) = endpoint.accept().await {
        // A metaserver connects from the address at which it listens, which may be new.
        if connection.peer().role == Role::Metaserver {
            let address = connection.remote_address().to_string();
            node.dial.suggest(connection.peer(), &address);
        }
        let served = dispatch::connection_with_relay(
            Arc::clone(&node),
            Some(Arc::clone(&relay)),
            connection,
            tasks.clone(),
        );
        tasks.spawn(served);
    }
}

fn registration(
    config: &DataserverConfig,
    address: SocketAddr,
    disks: Vec<DiskReport>,
) -> Registration {
    Registration {
        address: config.advertised(address),
        host: config.host_label(),
        rack: config.rack.clone(),
        zone: config.zone.clone(),
        disks,
    }
}

/// Opens the existing disks, registers all directories, and formats the new ones.
async fn disks(
    config: &DataserverConfig,
    name: &PeerName,
    (address, process): (SocketAddr, ProcessNumber),
    metaservers: &Metaservers,
) -> Result<(Directories, BTreeMap<PathBuf, Opening>, Registered)> {
    // Reach the metaservers before opening any disk: each open writes a new open number, which they must record.
    let introduction = MetaBody::Introduce {
        address: config.advertised(address),
        process,
    };
    insist(metaservers, introduction).await?;
    let cluster = name.cluster;
    let opening = config.clone();
    let (mut directories, late) =
        blocking(move || Directories::open_within(&opening, cluster, DISK_WAIT)).await?;
    if encryption::is_required(metaservers).await? {
        directories =
            blocking(move || directories.screen_unencrypted().map(|()| directories)).await?;
    }
    if directories.has_new() {
        let since = Epoch::ZERO;
        let from = None;
        let MetaReply::Map(map) = insist(metaservers, MetaBody::Map { since, from }).await? else {
            return Err(Error::malformed("unexpected reply type"));
        };
        let topology = map.topology.unwrap_or_default();
        let server = name.server_id()?;
        let screen = move || {
            directories
                .screen_new(&topology, server)
                .map(|()| directories)
        };
        directories = blocking(screen).await?;
    }
    let registration = |disks: Vec<DiskReport>| registration(config, address, disks);
    loop {
        let (with_reports, reports) = blocking(move || {
            let reports = directories.reports();
            Ok((directories, reports))
        })
        .await?;
        directories = with_reports;
        let registered = match register(metaservers, registration(reports.clone())).await {
            Err(error) if error.code == Code::Configuration && !directories.has_copies() => {
                let refused = refused(metaservers, &registration, reports, error).await?;
                directories = blocking(move || {
                    directories.leave_out(refused);
                    Ok(directories)
                })
                .await?;
                continue;
            }
            registered => registered?,
        };
        if registered.cluster != cluster {
            return Err(Error::new(
                Code::Configuration,
                format!(
                    "the metaservers belong to cluster {}, but this dataserver's identity belongs to {cluster}",
                    registered.cluster
                ),
            ));
        }
        if !directories.has_new() {
            let confirming = move || {
                directories.confirm();
                Ok(directories)
            };
            return Ok((blocking(confirming).await?, late, registered));
        }
        // Format, then register again, so that the metaservers also record the new disks' first open numbers.
        let ids: Vec<DiskId> = registered.disks;
        directories = blocking(move || {
            directories.format_new(&ids)?;
            Ok(directories)
        })
        .await?;
    }
}

/// Finds the disks that the metaservers refuse, by index in `reports`. Registers one more disk at a time, together with
/// those accepted so far. Formatted disks go first, because an empty directory may be at the former path of one.
///
/// # Errors
/// `why`, the error of the joint registration, if the metaservers refuse every disk.
async fn refused(
    metaservers: &Metaservers,
    registration: impl Fn(Vec<DiskReport>) -> Registration,
    reports: Vec<DiskReport>,
    why: Error,
) -> Result<BTreeMap<usize, Error>> {
    let (known, empty): (Vec<usize>, Vec<usize>) =
        (0..reports.len()).partition(|at| reports[*at].disk.is_some());
    let mut accepted = BTreeSet::new();
    let mut refused = BTreeMap::new();
    for at in known.into_iter().chain(empty) {
        accepted.insert(at);
        let disks = accepted.iter().map(|at| reports[*at].clone()).collect();
        match register(metaservers, registration(disks)).await {
            Ok(_) => {}
            Err(error) if error.code == Code::Configuration => {
                accepted.remove(&at);
                refused.insert(at, error);
            }
            Err(error) => return Err(error),
        }
    }
    if accepted.is_empty() { Err(why) } else { Ok(refused) }
}

async fn register(metaservers: &Metaservers, registration: Registration) -> Result<Registered> {
    match insist(metaservers, MetaBody::Register(registration)).await? {
        MetaReply::Registered(registered) => Ok(registered),
        _ => Err(Error::malformed("unexpected reply type")),
    }
}

/// Retries a request until it succeeds or fails permanently.
async fn insist(metaservers: &Metaservers, body: MetaBody) -> Result<MetaReply> {
    let began = Instant::now();
    let mut said_at: Option<Instant> = None;
    loop {
        let error = match metaservers.call(body.clone(), REGISTER_WAIT).await {
            Ok(reply) => return Ok(reply),
            Err(error) => error,
        };
        if !matches!(error.kind(), Kind::Retry | Kind::Unavailable) {
            return Err(error);
        }
        let due = said_at.unwrap_or(began).elapsed() >= LOG_EVERY;
        if due || said_at.is_none() {
            match error.code {
                Code::NotReached => tracing::warn!("{error}"),
                _ => {
                    let named = metaservers.named();
                    tracing::warn!("waiting for a metaserver ({named}): {error}");
                }
            }
            said_at = Some(Instant::now());
        }
        tokio::time::sleep(REGISTER_EVERY).await;
    }
}
