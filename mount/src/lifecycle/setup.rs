//! Connects to the cluster and builds the state of a mount.

use crate::coherence::driver::Kernel;
use crate::coherence::driver::open_retries::OpenRetries;
use crate::coherence::inodes::InodeTable;
use crate::coherence::lookup_stats::LookupStats;
use crate::coherence::marks::Marks;
use crate::export::Positions;
use crate::fuse::device::RequestTasks;
use crate::fuse::pending::PendingRequests;
use crate::options::MountOptions;
use crate::options::settings::MountSettings;
use crate::permissions::PermissionMode;
use crate::restart::Restart;
use crate::restart::journal::StoredJournal;
use crate::restart::store::Store;
use crate::snapshots::SnapshotView;
use crate::state::handles::Handles;
use crate::state::space::SpaceCache;
use crate::state::temporary::TemporaryFiles;
use crate::state::{Atimes, MountState};
use quarry_client::{Client, ClientFile, Options, WritebackCache};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{FileKind, Read, View};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::time::Instant;

/// Effectively no timeout: without `-o timeout`, operations wait until the cluster is back.
pub const FOR_EVER: Duration = Duration::from_secs(50 * 365 * 86_400);

/// The properties that all processes of a mount share.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MountIdentity {
    /// The mounted directory, which may have been renamed since.
    pub root: InodeId,
    /// The device number in /proc/self/mountinfo.
    pub device: String,
    caches_dentries: bool,
    is_direct: bool,
    kernel_checks: bool,
    /// The settings that cannot change, by name.
    fixed: BTreeMap<String, serde_json::Value>,
}

fn fixed_settings(
    file: &ClientFile,
    settings: &MountSettings,
) -> BTreeMap<String, serde_json::Value> {
    let options = &settings.options;
    // The kernel names callers by their pids in the namespace of the first process.
    let pids = rustix::fs::stat("/proc/self/ns/pid").map(|found| found.st_ino);
    let fixed: [(&str, serde_json::Value); _] = [
        ("the cluster", file.cluster.to_string().into()),
        ("the pid namespace", pids.ok().into()),
        ("the user", file.user.clone().into()),
        ("'subdir'", options.subdir.clone().into()),
        ("'allow_other'", options.allow_other.into()),
        ("'containers'", options.containers.into()),
        ("'export'", settings.export.into()),
        ("'writeback'", settings.writeback.is_some().into()),
        (
            "'strict' or 'ttl'",
            options.ttl.map(|ttl| ttl.names.as_nanos() as u64).into(),
        ),
        ("'ro'", (options.read_only == Some(true)).into()),
        ("'suid'", (options.no_suid == Some(false)).into()),
        ("'nodev'", (options.no_dev == Some(true)).into()),
        ("'noexec'", (options.no_exec == Some(true)).into()),
        ("'sync'", (options.sync == Some(true)).into()),
    ];
    fixed.map(|(name, value)| (name.to_owned(), value)).into()
}

impl MountIdentity {
    /// Describes a mount that the kernel has just initialized.
    pub fn of(state: &MountState, settings: &MountSettings, device: String) -> MountIdentity {
        MountIdentity {
            root: state.inodes.root(),
            device,
            caches_dentries: state.caches_dentries(),
            is_direct: state.is_direct(),
            kernel_checks: state.permissions.kernel_checks(),
            fixed: fixed_settings(state.client.file(), settings),
        }
    }

    /// Like [`new_state`], for a process that continues this mount.
    pub async fn new_state(
        &self,
        file: ClientFile,
        place: &Path,
        settings: &MountSettings,
    ) -> Result<Arc<MountState>> {
        let changed = |what: &str| {
            let text = format!("{what} cannot change while the mount is running");
            Err(Error::new(Code::Configuration, text))
        };
        for (name, value) in fixed_settings(&file, settings) {
            if self.fixed.get(&name).is_some_and(|old| *old != value) {
                return changed(&name);
            }
        }
        let state = new_state(file, place, settings, Some(self.root)).await?;
        if state.permissions.kernel_checks() != self.kernel_checks {
            return changed("whether the user is an admin");
        }
        state.set_caches_dentries(self.caches_dentries);
        // Otherwise the kernel is taken for an older one, which is always safe.
        state
            .maps_direct_files
            .store(self.is_direct, Ordering::Relaxed);
        Ok(state)
    }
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
    Client::connect_on_demand(file, options).await
}

/// Connects, and builds the state of a mount of `root`, or else of the directory in the settings.
///
/// # Errors
/// The cluster does not know the user or the directory, or the user may not use these settings.
pub async fn new_state(
    file: ClientFile,
    place: &Path,
    settings: &MountSettings,
    root: Option<InodeId>,
) -> Result<Arc<MountState>> {
    let options = &settings.options;
    let client = connect(file, options).await?;
    if settings.distant {
        client.assume_distant();
    }
    let local = (
        rustix::process::geteuid().as_raw(),
        rustix::process::getegid().as_raw(),
    );
    let (mut permissions, may_write) = PermissionMode::find(&client, local).await?;
    let subdir = options.subdir.as_deref().unwrap_or(b"/");
    let root = match root {
        Some(root) => client.stat_inode(root).await?,
        None => client.stat(subdir).await?,
    };
    if permissions.is_subtree() {
        let read = Read::ListXattr {
            view: View::Live,
            inode: root.inode,
        };
        let mut inside = client.read(read).await.map(drop);
        if inside.is_err() {
            // A machine with several directories may list their ancestors.
            inside = (client.list_page(root.inode, None, 1, false).await).map(drop);
        }
        inside.map_err(|error| {
            error.context(format!("cannot mount {}", String::from_utf8_lossy(subdir)))
        })?;
    }
    if options.containers {
        permissions = permissions.for_containers(&client, root.inode).await?;
    }
    if settings.writeback.is_some()
        && (settings.export || matches!(permissions, PermissionMode::Subtree))
    {
        let text = "-o writeback cannot be used with -o export, nor with -o containers unless the client file is an admin's";
        return Err(Error::new(Code::Configuration, text));
    }
    if options.allow_other && !permissions.kernel_checks() {
        let text = format!(
            "--allow-other (implied by -o containers) requires a machine's or an admin's client file, because each caller acts as itself; '{}' is not an admin: mount without the option, \
             or with another client file (--cluster FILE; see 'quarry machine'); -o containers also accepts a superuser of the mounted directory",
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
    let reads_count = may_write && !options.no_atime && options.read_only != Some(true);
    let store = Store::new()
        .map_err(|error| Error::new(Code::Io, format!("cannot create shared memory: {error}")))?;
    let inodes = Arc::new(InodeTable::new(root.inode, store.clone()));
    // The kernel has the root inode without a lookup.
    inodes.add_lookup(&root, None, Instant::now());
    let writeback = match settings.writeback {
        Some(delay) => Some(Arc::new(WritebackCache::new(client.clone(), delay).await?)),
        None => None,
    };
    if let Some(cache) = &writeback {
        cache.keep_journal(Arc::new(StoredJournal::new(store.clone())));
    }
    let restart = Restart::new(&store, &client);
    let state = Arc::new_cyclic(|itself| MountState {
        itself: itself.clone(),
        writeback,
        squash_cache: Mutex::default(),
        writable_streams: Mutex::default(),
        temporary: TemporaryFiles::new(client.clone(), root.inode, store.clone()),
        kernel: Kernel::new(client.clone(), inodes.clone(), restart.names.clone(), place),
        restart,
        pending: Arc::new(PendingRequests::new(store.clone())),
        interrupts: Arc::default(),
        tasks: RequestTasks::default(),
        client,
        permissions,
        inodes,
        files: Handles::new(&store),
        mappable: Marks::new(),
        dirs: Handles::new(&store),
        export: settings.export.then(Positions::default),
        dir_cache: Arc::default(),
        snapshots: SnapshotView::new(&store),
        ttl: options.ttl.unwrap_or_default(),
        uses_invalidations: options.ttl.is_none(),
        activity: Arc::default(),
        caches_dentries: AtomicBool::default(),
        maps_direct_files: AtomicBool::default(),
        lookup_stats: LookupStats::default(),
        moving: Marks::new(),
        dentry_moves: Default::default(),
        open_retries: OpenRetries::new(store.clone()),
        closes: Default::default(),
        claims: Default::default(),
        readable: Marks::new(),
        awaiting_lock: Marks::new(),
        changing_names: Marks::new(),
        runtime: tokio::runtime::Handle::current(),
        space: SpaceCache::default(),
        atimes: Atimes {
            files: reads_count,
            directories: reads_count && !options.no_dir_atime,
        },
        metrics: Arc::default(),
    });
    Ok(state)
}
