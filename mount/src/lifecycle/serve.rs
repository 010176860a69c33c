//! Runs a mount: connects, mounts, serves requests until it is unmounted, then flushes remaining
//! writes.

use crate::coherence::driver::housekeeping::{evict_inodes, poll_open_files};
use crate::coherence::driver::invalidator::Invalidator;
use crate::fs::FileSystem;
use crate::fuse::device::Device;
use crate::idle::suspend_when_idle;
use crate::lifecycle::mountpoint::{mounted_at, resolved};
use crate::lifecycle::setup::{FOR_EVER, MountIdentity, new_state};
use crate::lifecycle::syncfs::{self, SyncGuard};
use crate::lifecycle::umount::unmount_own;
use crate::metrics::Publication;
use crate::options::MountOptions;
use crate::options::settings::MountSettings;
use crate::restart::keep_current;
use crate::state::MountState;
use fuser::{Config, Dispatcher, MountOption, Session, SessionACL};
use quarry_client::ClientFile;
use quarry_common::error::{Code, Error, Result};
use quarry_common::task::{self, BoxFuture};
use quarry_monitor::Exporter;
use rustix::io::Errno;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::time::sleep;

/// How long a process that continues a mount waits for the previous one to release the metrics port, and for its own
/// invalidation stream.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for flushing unsynced writes when a mount ends.
const LAST_SYNC: Duration = Duration::from_secs(60);

/// The kernel releases closed files asynchronously, so a file may count as open for this long.
const JUST_CLOSED: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// A mounted file system that is serving requests.
pub struct Mounted {
    pub(crate) state: Arc<MountState>,
    pub(crate) device: Device,
    pub(crate) identity: MountIdentity,
    pub(super) place: PathBuf,
    syncs: Option<SyncGuard>,
    publication: Publication,
    exporter: Option<Exporter>,
}

/// Mounts a directory of a cluster at a path that passed [`crate::check_mountpoint`]. `source` is
/// the name shown in /proc/mounts.
///
/// # Errors
/// The cluster is unreachable or does not know the user, the directory does not exist, or the
/// kernel refuses the mount.
pub async fn mount(
    file: ClientFile,
    source: &str,
    place: &Path,
    options: &MountOptions,
) -> Result<Mounted> {
    mount_with(file, source, place, &options.clone().into()).await
}

/// Like [`mount`], with all settings.
///
/// # Errors
/// Same as [`mount`].
pub async fn mount_with(
    file: ClientFile,
    source: &str,
    place: &Path,
    settings: &MountSettings,
) -> Result<Mounted> {
    mount_with_boxed(file, source, place, settings).await
}

#[inline(never)]
fn mount_with_boxed<'a>(
    file: ClientFile,
    source: &'a str,
    place: &'a Path,
    settings: &'a MountSettings,
) -> BoxFuture<'a, Result<Mounted>> {
    Box::pin(async move {
        let options = &settings.options;
        let exporter = settings.metrics_listen.map(Exporter::start).transpose()?;
        let place = &resolved(place).map_err(|error| refused(place, &error))?;
        let state = new_state(file, place, settings, None).await?;
        let syncs = listen_to_sync(&state, options).await;
        let system = FileSystem::new(state.clone(), Handle::current());
        let config = config(&state, source, settings);
        let at = place.to_owned();
        // This blocks until the kernel's first request.
        let session = task::spawn_blocking(move || Session::new(system, &at, &config)).await;
        let session = session.map_err(|error| Error::bug("mounting failed").with_source(error))?;
        let session = session.map_err(|error| refused(place, &error))?;
        let dispatcher = Dispatcher::new(session, state.pending.clone());
        let number = mounted_at(place).ok().flatten().map(|there| there.device);
        let identity = MountIdentity::of(&state, settings, number.unwrap_or_default());
        let mut mounted = Mounted::new(state, dispatcher, identity, place, syncs);
        mounted.begin(settings, exporter).await;
        Ok(mounted)
    })
}

/// Serves the metrics once the previous process has released their port.
async fn export_metrics(address: SocketAddr) -> Option<Exporter> {
    let begun = Instant::now();
    loop {
        match Exporter::start(address) {
            Err(_) if begun.elapsed() < ATTACH_TIMEOUT => sleep(RETRY_INTERVAL).await,
            started => return started.inspect_err(|error| tracing::error!("{error}")).ok(),
        }
    }
}

fn acl(options: &MountOptions) -> SessionACL {
    if options.allow_other { SessionACL::All } else { SessionACL::Owner }
}

/// Makes sync(2) wait for this mount, if the system supports it.
async fn listen_to_sync(state: &MountState, options: &MountOptions) -> Option<SyncGuard> {
    let client = state.client.clone();
    let stall_timeout = options.timeout.unwrap_or(FOR_EVER);
    let writeback = state.writeback.clone();
    let listening =
        task::spawn_blocking(move || syncfs::listen(client, writeback, stall_timeout)).await;
    let listening = listening.unwrap_or_else(|error| Err(error.into()));
    if let Err(error) = &listening {
        tracing::info!(
            "sync(2) will not wait for this mount (that requires root, a loop device and Linux 6.18): {error}"
        );
    }
    listening.ok()
}

fn config(state: &MountState, source: &str, settings: &MountSettings) -> Config {
    let mut config = Config::default();
    let options = &settings.options;
    config.acl = acl(options);
    config.mount_options = vec![
        MountOption::FSName(source.to_owned()),
        // Pass the kernel's own option, so that the type is shown as fuse.quarry and the source is
        // unchanged.
        MountOption::CUSTOM(format!("subtype={}", crate::SUBTYPE)),
    ];
    // A kernel without SELinux refuses them, so one fstab line would not serve all machines.
    if Path::new("/sys/fs/selinux/enforce").exists() {
        let contexts = settings.contexts.iter().cloned().map(MountOption::CUSTOM);
        config.mount_options.extend(contexts);
    }
    let is_multi_user = state.permissions.kernel_checks();
    for (option, is_set) in [
        (MountOption::DefaultPermissions, is_multi_user),
        (MountOption::RO, options.read_only == Some(true)),
        // As on a local disk, but only if uids are this machine's.
        (
            MountOption::Suid,
            is_multi_user && options.no_suid == Some(false),
        ),
        (
            MountOption::Dev,
            is_multi_user && options.no_dev != Some(true),
        ),
        (MountOption::NoExec, options.no_exec == Some(true)),
        (MountOption::NoAtime, options.no_atime),
        (MountOption::Sync, options.sync == Some(true)),
    ] {
        if is_set {
            config.mount_options.push(option);
        }
    }
    config
}

fn refused(place: &Path, error: &std::io::Error) -> Error {
    let text = format!("cannot mount on {}: {error}", place.display());
    Error::new(Code::Configuration, text)
}

impl Mounted {
    /// Connects the state to the kernel, and opens the invalidation stream.
    fn new(
        state: Arc<MountState>,
        dispatcher: Dispatcher<FileSystem>,
        identity: MountIdentity,
        place: &Path,
        syncs: Option<SyncGuard>,
    ) -> Mounted {
        state.kernel.notifier.get_or_init(|| dispatcher.notifier());
        if state.uses_invalidations {
            let invalidator = Invalidator(Arc::downgrade(&state), Instant::now().into());
            state.client.subscribe_invalidations(Arc::new(invalidator));
        }
        Mounted {
            publication: state
                .metrics
                .publish(place.display().to_string(), state.client.clone()),
            exporter: None,
            syncs,
            device: Device::new(dispatcher, state.clone()),
            state,
            identity,
            place: place.to_owned(),
        }
    }

    /// Prepares to continue a mount that another process has made. It reads no request yet.
    pub(crate) async fn attach(
        file: ClientFile,
        place: &Path,
        settings: &MountSettings,
        identity: MountIdentity,
        device: OwnedFd,
    ) -> Result<Mounted> {
        let state = identity.new_state(file, place, settings).await?;
        let syncs = listen_to_sync(&state, &settings.options).await;
        let system = FileSystem::new(state.clone(), Handle::current());
        let dispatcher = Dispatcher::resume(
            system,
            device,
            acl(&settings.options),
            state.pending.clone(),
        );
        let mounted = Mounted::new(state.clone(), dispatcher, identity, place, syncs);
        let has_stream = || {
            state
                .client
                .metadata_cache()
                .stream_id(Instant::now())
                .is_some()
        };
        let begun = Instant::now();
        while state.uses_invalidations && !has_stream() && begun.elapsed() < ATTACH_TIMEOUT {
            sleep(RETRY_INTERVAL).await;
        }
        Ok(mounted)
    }

    /// Starts to read requests, and the background tasks.
    pub(crate) async fn begin(&mut self, settings: &MountSettings, exporter: Option<Exporter>) {
        let state = &self.state;
        state.resume(&self.device).await;
        if state.uses_invalidations {
            task::spawn(suspend_when_idle(state.clone()));
        }
        if state.uses_invalidations || state.is_direct() {
            task::spawn(poll_open_files(state.clone()));
        }
        if let Some(notifier) = state.kernel.notifier.get().cloned() {
            task::spawn(evict_inodes(
                state.clone(),
                notifier,
                settings.options.inodes_max(),
            ));
        }
        task::spawn(keep_current(state.clone()));
        self.exporter = match settings.metrics_listen {
            Some(address) if exporter.is_none() => export_metrics(address).await,
            _ => exporter,
        };
    }

    /// Serves requests until the file system is unmounted. When `stop` completes, unmounts it as
    /// soon as it is no longer in use.
    ///
    /// # Errors
    /// The connection to the kernel failed, or `-o writeback` has lost changes.
    pub async fn serve(self, stop: impl Future<Output = ()>) -> Result<()> {
        let Mounted {
            state,
            place,
            device,
            syncs: _syncs,
            identity,
            publication,
            exporter,
        } = self;
        let ended = tokio::select! {
            ended = device.ended() => ended,
            () = stop => {
                let own = device.clone();
                let at = place.clone();
                let leaving = task::spawn_blocking(move || unmount_own(own, &at, &identity.device)).await;
                if let Ok(Err(error)) = leaving {
                    tracing::warn!("cannot unmount {}: {error}", place.display());
                }
                device.ended().await
            }
        };
        // A new mount may want the port while this one still flushes.
        drop((publication, exporter));
        let written = write_out(&state).await;
        state.client.close().await?;
        written.map_err(|error| error.context(place.display()))?;
        ended.map_err(|error| {
            let text = format!("{}: the FUSE connection failed: {error}", place.display());
            Error::new(Code::Io, text).with_source(error)
        })
    }
}

/// Changes the flags of a mount that the kernel enforces, such as read-only. Flags that `options`
/// does not set are unchanged.
///
/// # Errors
/// There is no Quarry mount at the path, or the kernel refuses.
pub fn remount(place: &Path, options: &MountOptions) -> Result<()> {
    use rustix::mount::MountFlags;
    let failed =
        |text: String| Error::new(Code::Configuration, format!("{}: {text}", place.display()));
    let at = resolved(place).map_err(|error| failed(error.to_string()))?;
    let there = mounted_at(&at).map_err(|error| failed(error.to_string()))?;
    let Some(there) = there.filter(|there| there.is_ours()) else {
        return Err(failed("no cluster is mounted there".to_owned()));
    };
    let mut flags = MountFlags::empty();
    for (flag, word, named) in [
        (MountFlags::RDONLY, "ro", options.read_only),
        (MountFlags::NOSUID, "nosuid", options.no_suid),
        (MountFlags::NODEV, "nodev", options.no_dev),
        (MountFlags::NOEXEC, "noexec", options.no_exec),
        (MountFlags::SYNCHRONOUS, "sync", options.sync),
    ] {
        flags.set(flag, named.unwrap_or_else(|| there.has_flag(word)));
    }
    if !there.has_flag("default_permissions") {
        // A user mount does not show the cluster's uids.
        flags |= MountFlags::NOSUID | MountFlags::NODEV;
    }
    let begun = Instant::now();
    loop {
        match rustix::mount::mount_remount(&at, flags, c"") {
            Ok(()) => return Ok(()),
            Err(Errno::BUSY) if begun.elapsed() < JUST_CLOSED => std::thread::sleep(RETRY_INTERVAL),
            Err(Errno::BUSY) => {
                return Err(failed(format!(
                    "files are open for writing, or deleted but still open: 'fuser -vm {}' lists the processes",
                    place.display()
                )));
            }
            Err(error) => return Err(failed(format!("cannot remount: {error}"))),
        }
    }
}

/// Flushes the queue of `-o writeback`, and the files that are still open or being closed.
///
/// # Errors
/// The queue has lost changes, now or earlier.
#[inline(never)]
fn write_out(state: &MountState) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let queued = match &state.writeback {
            Some(cache) => cache.close(LAST_SYNC).await,
            None => Ok(()),
        };
        for (inode, error) in state.client.sync_shared(LAST_SYNC).await {
            tracing::error!("inode {inode}: the most recent writes were lost: {error}");
        }
        queued
    })
}
