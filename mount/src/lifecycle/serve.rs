//! Runs a mount: connects, mounts, serves requests until it is unmounted, then flushes remaining
//! writes.

use crate::coherence::eviction::evict_inodes;
use crate::coherence::inodes::InodeTable;
use crate::coherence::invalidator::Invalidator;
use crate::coherence::lookup_stats::LookupStats;
use crate::coherence::page_invalidator::PageInvalidator;
use crate::coherence::pages::poll_open_files;
use crate::export::Positions;
use crate::fs::FileSystem;
use crate::idle::suspend_when_idle;
use crate::lifecycle::mountpoint::{mounted_at, resolved};
use crate::lifecycle::syncfs::{self, SyncGuard};
use crate::metrics::Publication;
use crate::options::MountOptions;
use crate::options::settings::MountSettings;
use crate::permissions::PermissionMode;
use crate::snapshots::SnapshotView;
use crate::state::handles::Handles;
use crate::state::space::SpaceCache;
use crate::state::temporary::TemporaryFiles;
use crate::state::{Atimes, MountState};
use fuser::{Config, MountOption, Session, SessionACL, SessionUnmounter};
use quarry_client::{Client, ClientFile, Options, WritebackCache};
use quarry_common::error::{Code, Error, Result};
use quarry_common::task::{self, BoxFuture};
use quarry_common::wire::meta::FileKind;
use quarry_monitor::Exporter;
use rustix::io::Errno;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Effectively no timeout: without `-o timeout`, operations wait until the cluster is back.
const FOR_EVER: Duration = Duration::from_secs(50 * 365 * 86_400);

/// The number of threads that read requests from the kernel. They handle requests that need not
/// wait, and spawn tasks for the rest.
const THREADS: usize = 2;

/// The kernel's readahead for sequential reads, in KiB: four maximum-size requests.
const READ_AHEAD_KB: &str = "4096";

/// The timeout for flushing unsynced writes when a mount ends.
const LAST_SYNC: Duration = Duration::from_secs(60);

/// The kernel releases closed files asynchronously, so a file may count as open for this long.
const JUST_CLOSED: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// A mounted file system that is serving requests.
pub struct Mounted {
    state: Arc<MountState>,
    place: PathBuf,
    unmounter: SessionUnmounter,
    syncs: Option<SyncGuard>,
    answering: JoinHandle<std::io::Result<()>>,
    publication: Publication,
    exporter: Option<Exporter>,
}

/// Connects to a cluster with a mount's settings.
///
/// # Errors
/// As [`Client::connect_with`]. Waits indefinitely for a slow cluster.
async fn connect(file: ClientFile, options: &MountOptions) -> Result<Client> {
    let stall_timeout = options.timeout.unwrap_or(FOR_EVER);
    let disk_cache = options.cache_dir.as_ref().map(|cache| {
        let size = cache.size().map_err(|error| {
            let text = format!(
                "cannot use the cache directory {}: {error}",
                cache.dir.display()
            );
            Error::new(Code::Configuration, text)
        });
        Ok::<_, Error>((cache.dir.clone(), size?))
    });
    let options = Options {
        memory_max: options.bytes_max(),
        disk_cache: disk_cache.transpose()?,
        meta_deadline: stall_timeout,
        data_deadline: stall_timeout,
        ..Options::default()
    };
    Client::connect_with(file, options).await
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
        let client = connect(file, options).await?;
        let local = (
            rustix::process::geteuid().as_raw(),
            rustix::process::getegid().as_raw(),
        );
        let mut permissions = PermissionMode::find(&client, local).await?;
        let subdir = options.subdir.as_deref().unwrap_or(b"/");
        let root = client.stat(subdir).await?;
        if options.containers {
            permissions = permissions.for_containers(&client, root.inode).await?;
        }
        if settings.writeback.is_some() && (settings.export || permissions.is_subtree()) {
            let text = "-o writeback cannot be used with -o export, or with -o containers and a subtree superuser's client file";
            return Err(Error::new(Code::Configuration, text));
        }
        if options.allow_other && !permissions.kernel_checks() {
            let text = format!(
                "--allow-other (implied by -o containers) requires an admin's client file, because each caller acts as itself; '{}' is not an admin: mount without the option, \
             or with another client file (--cluster FILE); -o containers also accepts a superuser of the mounted directory",
                client.file().user
            );
            return Err(Error::new(Code::NotPermitted, text));
        }
        if root.kind != FileKind::Directory {
            let text = format!(
                "cannot mount cluster path {}: not a directory",
                String::from_utf8_lossy(subdir)
            );
            return Err(Error::new(Code::NotDirectory, text));
        }
        let reads_count = !options.no_atime && options.read_only != Some(true);
        let inodes = Arc::new(InodeTable::new(root.inode));
        // The kernel has the root inode without a lookup.
        inodes.add_lookup(&root);
        let writeback = match settings.writeback {
            Some(delay) => Some(Arc::new(WritebackCache::new(client.clone(), delay).await?)),
            None => None,
        };
        let state = Arc::new(MountState {
            writeback,
            temporary: TemporaryFiles::new(client.clone(), root.inode),
            client,
            permissions,
            page_invalidator: Arc::new(PageInvalidator::new(inodes.clone())),
            inodes,
            files: Handles::default(),
            mappable: Arc::default(),
            dirs: Handles::default(),
            export: settings.export.then(Positions::default),
            dir_cache: Arc::default(),
            snapshots: SnapshotView::default(),
            ttl: options.ttl.unwrap_or_default(),
            uses_invalidations: options.ttl.is_none(),
            activity: Arc::default(),
            caches_dentries: AtomicBool::default(),
            is_direct: AtomicBool::default(),
            lookup_stats: LookupStats::default(),
            busy_dirs: Arc::default(),
            stale_dirs: Arc::default(),
            invalidator: OnceLock::new(),
            space: SpaceCache::default(),
            atimes: Atimes {
                files: reads_count,
                directories: reads_count && !options.no_dir_atime,
            },
            notifier: OnceLock::new(),
            metrics: Arc::default(),
        });
        let syncs = listen_to_sync(&state, options).await;
        let system = FileSystem::new(state.clone(), Handle::current());
        let config = config(&state, source, options);
        let at = place.to_owned();
        // This blocks until the kernel's first request.
        let session = task::spawn_blocking(move || Session::new(system, &at, &config)).await;
        let session = session.map_err(|error| Error::bug("mounting failed").with_source(error))?;
        let mut session = session.map_err(|error| refused(place, &error))?;
        state.notifier.get_or_init(|| session.notifier());
        state.page_invalidator.begin(session.notifier());
        read_ahead(place);
        if state.uses_invalidations {
            let invalidator = Invalidator::new(
                Arc::downgrade(&state),
                session.notifier(),
                Handle::current(),
            );
            state
                .client
                .subscribe_invalidations(Arc::new(invalidator.clone()));
            state.invalidator.get_or_init(|| invalidator.clone());
            task::spawn(suspend_when_idle(state.clone(), invalidator));
        }
        if state.uses_invalidations || state.is_direct.load(Ordering::Relaxed) {
            task::spawn(poll_open_files(state.clone()));
        }
        task::spawn(evict_inodes(
            state.clone(),
            session.notifier(),
            options.inodes_max(),
        ));
        Ok(Mounted {
            publication: state
                .metrics
                .publish(place.display().to_string(), state.client.clone()),
            exporter,
            syncs,
            state,
            place: place.to_owned(),
            unmounter: session.unmount_callable(),
            answering: task::spawn_blocking(move || session.run()),
        })
    })
}

/// Makes sync(2) wait for this mount, if the system supports it.
async fn listen_to_sync(state: &MountState, options: &MountOptions) -> Option<SyncGuard> {
    let (client, stall_timeout) = (state.client.clone(), options.timeout.unwrap_or(FOR_EVER));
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

fn config(state: &MountState, source: &str, options: &MountOptions) -> Config {
    let mut config = Config::default();
    config.acl = match options.allow_other {
        true => SessionACL::All,
        false => SessionACL::Owner,
    };
    config.n_threads = Some(THREADS);
    config.clone_fd = true;
    config.mount_options = vec![
        MountOption::FSName(source.to_owned()),
        // Pass the kernel's own option, so that the type is shown as fuse.quarry and the source is
        // unchanged.
        MountOption::CUSTOM(format!("subtype={}", crate::SUBTYPE)),
    ];
    let everybodys = state.permissions.kernel_checks();
    for (option, is_set) in [
        (MountOption::DefaultPermissions, everybodys),
        (MountOption::RO, options.read_only == Some(true)),
        // As on a local disk, but only if uids are this machine's.
        (
            MountOption::Suid,
            everybodys && options.no_suid == Some(false),
        ),
        (MountOption::Dev, everybodys && options.no_dev != Some(true)),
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
    /// Serves requests until the file system is unmounted. When `stop` completes, unmounts it as
    /// soon as it is no longer in use.
    ///
    /// # Errors
    /// The connection to the kernel failed, or `-o writeback` has lost changes.
    pub async fn serve(self, stop: impl Future<Output = ()>) -> Result<()> {
        let Mounted {
            state,
            place,
            mut unmounter,
            syncs: _syncs,
            mut answering,
            publication,
            exporter,
        } = self;
        let ended = tokio::select! {
            ended = &mut answering => ended,
            () = stop => {
                let at = place.clone();
                let leaving = task::spawn_blocking(move || unmount_or_detach(&mut unmounter, &at)).await;
                if let Ok(Err(error)) = leaving {
                    tracing::warn!("cannot unmount {}: {error}", place.display());
                }
                answering.await
            }
        };
        // A new mount may want the port while this one still flushes.
        drop((publication, exporter));
        let written = write_out(&state).await;
        state.client.close().await?;
        written.map_err(|error| error.context(place.display()))?;
        let ended =
            ended.map_err(|error| Error::bug("the FUSE session task failed").with_source(error))?;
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

/// Raises the kernel's readahead so that it uses maximum-size requests. Only root may do this;
/// reads are slower without it.
fn read_ahead(place: &Path) {
    let Ok(Some(there)) = mounted_at(place) else {
        return;
    };
    let setting = format!("/sys/class/bdi/{}/read_ahead_kb", there.device);
    if let Err(error) = std::fs::write(&setting, READ_AHEAD_KB) {
        tracing::debug!("{setting}: {error}");
    }
}

/// Unmounts. A busy mount is detached at once and ends with its last user.
fn unmount_or_detach(unmounter: &mut SessionUnmounter, place: &Path) -> std::io::Result<()> {
    match unmounter.unmount() {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
            tracing::warn!(
                "{} is in use: detached it; the mount ends when its last file is closed",
                place.display()
            );
            let detach = rustix::mount::UnmountFlags::DETACH;
            Ok(rustix::mount::unmount(place, detach)?)
        }
        other => other,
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
