//! Enrols a new server with a join token, and stores its identity and configuration.
//!
//! The configuration file is written last, and marks the server as enrolled. Until then a claim file lets an interrupted
//! attempt use the same token again.

use super::config_dir::write;
use anyhow::{Context as _, Result, bail};
use quarry_common::identity::{Identity, JoinToken, NEW_TOKEN_ADVICE, PeerName, Role};
use quarry_common::ids::ServerId;
use quarry_common::net::{Dial, Endpoint};
use quarry_common::note;
use quarry_common::retry::Backoff;
use quarry_common::wire::Revision;
use quarry_common::wire::meta::account::AccountOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::join::{Enrolment, JoinOp, JoinReply, NewServer};
use quarry_common::wire::meta::{AdminOp, MetaBody, MetaReply};
use quarry_common::{Error, Kind, durable};
use quarry_dataserver::metaservers::Metaservers;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use toml::{Table, Value};

/// How long a new server looks for the leader.
const GIVE_UP_AFTER: Duration = Duration::from_secs(20);

/// The timeout of one request, which needs up to two writes to the Raft log.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// The name of an enrolled server's identity file, beside its configuration.
pub const IDENTITY: &str = "identity.pem";

/// The name of an enrolled metaserver's CA file.
pub const AUTHORITY: &str = "authority.pem";

/// A metaserver accepts only `.toml` and `.pem` files in a new directory.
const CLAIM: &str = "join.toml";

/// Checks that a server that is already enrolled belongs to the token's cluster. The token is not needed then, so a
/// service can keep `--join` on its command line.
///
/// # Errors
/// The identity is unreadable, or the token is from another cluster.
pub fn check_same_cluster(token: &JoinToken, identity: &Path) -> Result<()> {
    let own = Identity::load(identity)?.name().clone();
    let other = token.identity.name().cluster;
    if own.cluster != other {
        bail!(
            "the join token is from another cluster ({other}): this server is already {} {} of cluster {} \
             ({}); omit --join to start it, or use empty directories for a new server",
            own.role,
            own.id(),
            own.cluster,
            identity.display()
        );
    }
    Ok(())
}

/// Converts the values of `--metaservers`, which override the addresses in a token.
pub fn ids_and_addresses(flags: &[(u32, String)]) -> Vec<(ServerId, String)> {
    flags
        .iter()
        .map(|(id, address)| (ServerId(*id), address.clone()))
        .collect()
}

/// The address that a new server advertises by default. If it listens on all interfaces, that is the one with a route
/// to the metaservers, because other machines often cannot resolve its host name.
///
/// # Errors
/// The port is in use, which is found out here before the token is spent.
pub fn default_address(token: &JoinToken, listen: SocketAddr) -> Result<String> {
    if let Err(error) = UdpSocket::bind(listen)
        && (error.kind() == std::io::ErrorKind::AddrInUse || !listen.ip().is_unspecified())
    {
        bail!("cannot listen on {listen} ({error}): choose another address with --listen");
    }
    if !listen.ip().is_unspecified() {
        return Ok(listen.to_string());
    }
    let mut metaservers = token.metaservers.iter();
    let routed = metaservers.find_map(|(_, address)| local_ip_towards(address, listen.is_ipv4()));
    let host_name = || {
        rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned()
    };
    Ok(match routed {
        Some(ip) => SocketAddr::new(ip, listen.port()).to_string(),
        None => format!("{}:{}", host_name(), listen.port()),
    })
}

/// Connecting a UDP socket selects a route and sends nothing.
fn local_ip_towards(address: &str, only_ipv4: bool) -> Option<IpAddr> {
    // A machine's own name often resolves to a loopback address, though the cluster spans machines.
    let is_local_cluster =
        address.parse::<SocketAddr>().is_ok() || address.starts_with("localhost:");
    let mut candidates = address.to_socket_addrs().ok()?;
    candidates.find_map(|peer| {
        let any: IpAddr = match peer {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) if only_ipv4 => return None,
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(peer).ok()?;
        let ip = socket.local_addr().ok()?.ip();
        (is_local_cluster || !ip.is_loopback()).then_some(ip)
    })
}

/// Spends the token, and writes the server's keys beside `config`, and then `config` itself with `settings`.
///
/// # Errors
/// The token is refused, the metaservers cannot be reached, or a file cannot be written.
pub fn enrol(token: &JoinToken, server: NewServer, config: &Path, settings: Table) -> Result<()> {
    enrol_in(token, server, config, settings, false).map(|name| announce(&name, config))
}

/// Like [`enrol`], for a server that will run on another machine.
///
/// # Errors
/// As [`enrol`].
#[doc(hidden)]
pub fn enrol_for_deployment(
    token: &JoinToken,
    server: NewServer,
    config: &Path,
    settings: Table,
) -> Result<()> {
    enrol_in(token, server, config, settings, false).map(drop)
}

fn announce(name: &PeerName, config: &Path) {
    let role = name.role;
    let id = name.id();
    let config = config.display();
    note!(
        "joined the cluster as {role} {id}; from now on, start it with: quarry {role} run --config {config}"
    );
}

/// Like [`enrol`], over the files of a retired dataserver. They change only once the token is accepted, and are kept with
/// the extension `.retired`.
///
/// # Errors
/// As [`enrol`].
pub fn enrol_again(token: &JoinToken, config: &Path, settings: Table) -> Result<()> {
    enrol_in(token, NewServer::Dataserver, config, settings, true)
        .map(|name| announce(&name, config))
}

/// Whether the token's cluster no longer accepts a dataserver's identity. `false` if the cluster cannot be reached.
///
/// # Errors
/// The identity is unreadable.
pub fn is_retired(token: &JoinToken, identity: &Path) -> Result<bool> {
    let identity = super::load_identity(identity)?;
    if identity.credential().not_after < SystemTime::now() {
        return Ok(true);
    }
    let request = MetaBody::Admin(AdminOp::Account(AccountOp::Admission { known: None }));
    let reply = ask_leader(token, identity, &request);
    Ok(reply.is_err_and(|error| error.code == quarry_common::Code::WrongRole))
}

fn enrol_in(
    token: &JoinToken,
    server: NewServer,
    config: &Path,
    mut settings: Table,
    replaces: bool,
) -> Result<PeerName> {
    let role = match server {
        NewServer::Dataserver => Role::Dataserver,
        NewServer::Metaserver(_) => Role::Metaserver,
    };
    JoinToken::check(token.identity.credential(), role, SystemTime::now())?;
    let folder = Folder::lock(config, replaces)?;
    let claim = folder.claim()?;
    let enrolment = match redeem(token, JoinOp::Redeem { claim, server }) {
        Ok(enrolment) => enrolment,
        Err(error) if is_transient(&error) => bail!(
            "cannot reach the leader of the token's cluster ({error}): check that the metaservers are \
             running and reachable, then run the same command again"
        ),
        Err(error) if error.code == quarry_common::Code::Configuration => {
            bail!(
                "cannot use the join token: {error}; if it is from another cluster or too old, {NEW_TOKEN_ADVICE}"
            )
        }
        Err(error) => return Err(anyhow::anyhow!(error.text)),
    };

    let identity = Identity::from_pem(&enrolment.identity)?;
    for old in [folder.path.join(IDENTITY).as_path(), config] {
        if replaces && old.exists() {
            let kept = old.with_extension("retired");
            std::fs::copy(old, &kept)
                .with_context(|| format!("cannot write {}", kept.display()))?;
        }
    }
    identity.save(&folder.path.join(IDENTITY))?;
    settings.insert("identity".into(), IDENTITY.into());
    if let Some(authority) = &enrolment.authority {
        let path = folder.path.join(AUTHORITY);
        durable::replace_private(&path, authority.as_bytes())
            .with_context(|| format!("cannot write {}", path.display()))?;
        settings.insert("authority".into(), AUTHORITY.into());
    }
    settings.insert(
        "metaservers".into(),
        Value::try_from(&enrolment.metaservers)?,
    );
    for (key, value) in enrolment.settings {
        if super::METASERVER_KEYS.contains(&key.as_str()) {
            settings.entry(key).or_insert(Value::try_from(value)?);
        }
    }
    let text = format!(
        "# Configuration of {role} {}. Start with: quarry {role} run --config FILE\n\
         # Relative paths are resolved from this file's directory.\n\n{settings}",
        identity.name().id()
    );
    write(config, &text)?;
    // A claim that stays behind is never read again.
    std::fs::remove_file(folder.path.join(CLAIM)).ok();
    Ok(identity.name().clone())
}

/// The directory of a new server's files, locked against a second enrolment.
struct Folder {
    path: PathBuf,
    _lock: File,
}

impl Folder {
    fn lock(config: &Path, replaces: bool) -> Result<Folder> {
        let config = std::path::absolute(config)?;
        let path = config.parent().unwrap_or(Path::new("/")).to_owned();
        let shown = path.display();
        durable::create_directory(&path).with_context(|| format!("cannot create {shown}"))?;
        let lock = File::open(&path).with_context(|| format!("cannot open {shown}"))?;
        if matches!(lock.try_lock(), Err(std::fs::TryLockError::WouldBlock))
            || (config.exists() && !replaces)
        {
            bail!("another process is enrolling a server in {shown}");
        }
        let is_retry = path.join(CLAIM).exists();
        if let Some(name) = [IDENTITY, AUTHORITY]
            .iter()
            .find(|name| !is_retry && !replaces && path.join(name).exists())
        {
            bail!(
                "{shown} already contains {name} of another server: use a separate directory for each server"
            );
        }
        Ok(Folder { path, _lock: lock })
    }

    /// Reads the claim of an earlier attempt, or durably stores a new one.
    fn claim(&self) -> Result<[u8; 16]> {
        #[derive(serde::Serialize, serde::Deserialize)]
        struct Claim {
            claim: [u8; 16],
        }
        let path = self.path.join(CLAIM);
        let earlier = std::fs::read_to_string(&path).ok();
        if let Some(Claim { claim }) = earlier.and_then(|text| toml::from_str(&text).ok()) {
            return Ok(claim);
        }
        let claim = rand::random();
        durable::replace_private(&path, toml::to_string(&Claim { claim })?.as_bytes())
            .with_context(|| format!("cannot write {}", path.display()))?;
        Ok(claim)
    }
}

fn is_transient(error: &Error) -> bool {
    matches!(error.kind(), Kind::Retry | Kind::Unavailable)
}

fn redeem(token: &JoinToken, op: JoinOp) -> Result<Enrolment, Error> {
    let request = MetaBody::Admin(AdminOp::Join(op));
    match ask_leader(token, Arc::clone(&token.identity), &request)? {
        MetaReply::Admin(AdminReply::Join(JoinReply::Enrolled(enrolment))) => Ok(*enrolment),
        _ => Err(Error::malformed("unexpected reply to a join token")),
    }
}

fn ask_leader(
    token: &JoinToken,
    identity: Arc<Identity>,
    request: &MetaBody,
) -> Result<MetaReply, Error> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime =
        runtime.map_err(|error| Error::bug("cannot start a runtime").with_source(error))?;
    runtime.block_on(async {
        let endpoint = Endpoint::client(identity)?;
        let dial = Dial::new(endpoint.offering(Revision::LATEST));
        let metaservers = Metaservers::new(
            dial,
            token.identity.name().cluster,
            token.metaservers.clone(),
        );
        let deadline = Instant::now() + GIVE_UP_AFTER;
        let mut backoff = BACKOFF;
        let reply = loop {
            match metaservers.call(request.clone(), REQUEST_TIMEOUT).await {
                Err(error) if is_transient(&error) && Instant::now() < deadline => {
                    backoff.wait(deadline).await
                }
                reply => break reply,
            }
        };
        endpoint.close("enrolment has ended").await;
        reply
    })
}
