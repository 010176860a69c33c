//! `quarry mount`: resolves the mount options, and starts the processes that serve the mount.

mod processes;

use crate::context::Context;
use crate::error::UsageError;
use crate::os::daemon;
use anyhow::Result;
use quarry_client::ClientFile;
use quarry_common::note;
use quarry_monitor::http::parse_listen;
use quarry_mount::{CacheDir, Launch, MountSettings, Source, check_mountpoint, remount};
use std::ffi::{OsStr, OsString};
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf, absolute};

/// Mount the cluster, or one of its directories, on this machine
///
/// When close(2) or fsync(2) returns, the written data is on stable storage,
/// replicated, and visible to later reads on any machine. '-o writeback' gives
/// that up for close(2), to create, rename and remove small files much faster.
///
/// Unchanged data is cached as on a local disk. A change on another machine
/// invalidates the cache before the call that made it returns. '-o strict' turns
/// caching off.
///
/// During an outage, programs block until the cluster returns or they are killed.
/// With '-o timeout=SECONDS' they get EIO after that time.
///
/// Every directory has a hidden '.snapshot' entry that listings omit.
/// DIR/.snapshot/NAME is a read-only view of DIR in snapshot NAME.
///
/// With a machine's client file (see 'quarry machine'), or when root mounts with an
/// admin's, the mount uses the cluster's uids and gids, and --allow-other opens it to
/// all local users. Any other mount acts as the user in the client file, whose files
/// appear to belong to the local user.
///
/// To mount from /etc/fstab, link /sbin/mount.quarry to quarry and add this line
/// (use CLIENT_FILE:DIR to mount a subdirectory):
///
///   CLIENT_FILE MOUNTPOINT quarry _netdev 0 0
///
/// mount(8) and fstab default to 'suid', and 'quarry mount' to 'nosuid'.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Mount {
    /// Directory in the cluster to mount [default: /]
    #[arg(long, value_name = "DIR")]
    subdir: Option<OsString>,
    /// Mount read-only
    #[arg(long)]
    read_only: bool,
    /// Allow access by other local users, each with their own permissions (requires root and a
    /// machine's or an admin's client file)
    #[arg(long)]
    allow_other: bool,
    /// Memory for write-back and read buffers [default: 32M to 2G, by machine size]
    ///
    /// The mount uses up to 200M more, which lets the kernel cache 260,000
    /// inodes. Each additional gigabyte raises that limit by a million.
    /// Before Linux 6.18 the kernel caches as many inodes as fit in its
    /// memory, at a cost of 200 bytes each. Data that has been read stays in
    /// the page cache, which does not count towards this size.
    #[arg(long, value_name = "SIZE", value_parser = memory, verbatim_doc_comment)]
    cache: Option<u64>,
    /// Also cache file data on a local disk [default size: 1/10 of its file system]
    ///
    /// Useful for a distant cluster. The cache survives restarts, can be
    /// shared by mounts of the same user, and is safe to delete at any time.
    #[arg(long, value_name = "DIR[:SIZE]", verbatim_doc_comment)]
    cache_dir: Option<OsString>,
    /// Serve /metrics, /healthz and /readyz over HTTP, such as on 127.0.0.1:9440 [default: off]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen)]
    metrics_listen: Option<SocketAddr>,
    /// Stay in the foreground; Ctrl-C unmounts
    #[arg(short, long)]
    foreground: bool,
    /// Continue the running mount with this binary, without disturbing its programs
    ///
    /// Open files, locks and mappings stay valid. If the takeover fails, the
    /// old process goes on. The mount keeps its options; those for caches,
    /// logs, metrics and timeouts can be changed. It stays in its service or
    /// container, unless --foreground moves it to this process.
    #[arg(long, verbatim_doc_comment)]
    takeover: bool,
    /// Accept changes again after a mount with -o writeback has lost some
    ///
    /// This applies to the calling user, or to all users if that is root.
    /// First stop the programs whose work was lost. The mount's log lists
    /// the paths.
    #[arg(long, conflicts_with = "takeover", verbatim_doc_comment)]
    acknowledge_loss: bool,
    /// Mount options, separated by commas as for mount(8)
    ///
    /// ro                  same as --read-only
    /// allow_other         same as --allow-other
    /// subdir=DIR          same as --subdir
    /// cluster=FILE        same as --cluster
    /// cache=SIZE          same as --cache
    /// cache_dir=DIR:SIZE  same as --cache-dir
    /// metrics_listen=ADDR same as --metrics-listen
    /// timeout=SECONDS     fail with EIO after waiting this long
    /// strict              do not cache
    /// ttl=SECONDS         cache names and attributes for this long,
    ///                     even if other clients change them
    /// writeback[=SECONDS] commit changes in batches, after 0.1 s or
    ///                     SECONDS; a crash of this machine can lose
    ///                     closed files that were not synced
    /// distant             save round trips to a faraway cluster: small
    ///                     files are first stored with their metadata
    /// log=FILE            log to FILE instead of the system log
    /// containers          allow_other, with permissions checked only on
    ///                     this machine: for user namespaces, id-mapped
    ///                     mounts, overlays and non-root capabilities
    /// export              containers and sync, with stable file handles
    ///                     and directory positions: for an NFS server
    /// suid                honour set-user-id bits (requires root and
    ///                     a machine's or an admin's client file)
    /// context=LABEL       the SELinux context of all files; also
    ///                     fscontext, defcontext and rootcontext
    /// nodev, noexec,      as in mount(8)
    /// noatime, sync
    /// remount             change ro, suid, nodev, noexec, sync or their
    ///                     opposites; other options need a new mount
    #[arg(short = 'o', value_name = "OPTIONS", verbatim_doc_comment)]
    options: Vec<String>,
    /// Source shown in /proc/mounts; also selects the cluster and directory if no other option does
    #[arg(long, hide = true)]
    source: Option<OsString>,
    /// Internal: marks the background process
    #[arg(long, hide = true)]
    detached: bool,
    /// Internal: marks the process that serves the mount
    #[arg(long, hide = true)]
    worker: bool,
    /// Internal: marks the supervisor after a takeover
    #[arg(long, hide = true)]
    supervisor: bool,
    /// Internal: the socket of the 'quarry csi mounter' that started the mount
    #[arg(long, hide = true, conflicts_with = "detached")]
    mounter: Option<PathBuf>,
    /// Internal: that mounter's option of the same name, in seconds
    #[arg(long, hide = true, requires = "mounter")]
    orphan_timeout: Option<u32>,
    /// Existing local directory to mount on
    mountpoint: PathBuf,
}

/// Parses `--cache`, with the note that all commands print for an ambiguous size.
fn memory(text: &str) -> Result<u64, String> {
    crate::parse::value::size(text).and_then(|_| quarry_mount::parse_memory(text))
}

/// The mount's settings, resolved without contacting the cluster.
struct Plan {
    found: (PathBuf, ClientFile),
    settings: MountSettings,
    source: OsString,
}

impl Mount {
    /// Runs the command.
    ///
    /// # Errors
    /// The options or the mountpoint are invalid, or the mount fails.
    pub fn run(self, context: &Context) -> Result<()> {
        if self.worker {
            return self.work(context);
        } else if self.supervisor {
            return self.supervise_again();
        } else if self.takeover {
            return self.take_over(context);
        } else if self.acknowledge_loss {
            return self.acknowledge_losses();
        }
        let plan = self.plan(context)?;
        if plan.settings.options.remount {
            return Ok(remount(&self.mountpoint, &plan.settings.options)?);
        }
        let (place, note) = check_mountpoint(&self.mountpoint, &plan.settings.options)?;
        if let Some(note) = note.filter(|_| !self.detached) {
            note!("quarry: mount: {note}");
        }
        let mut named = self.options.iter().flat_map(|list| list.split(','));
        if !self.detached && named.any(|option| option == "strictatime") {
            note!("quarry: mount: 'strictatime' is not supported: using 'relatime'");
        }
        let file = processes::readable_again(&plan.found, &place)?;
        let mut options = self.options_for(&plan.settings, Some(&file))?;
        options.push(flag("--source=", &plan.source));
        if self.detached || !self.foreground {
            options.push(processes::DETACHED.into());
        }
        if !self.foreground && !self.detached {
            let mut command = daemon::current_exe_command()?;
            return daemon::start(command.arg("mount").args(options).arg("--").arg(place));
        }
        self.supervise(
            context,
            Launch {
                options,
                place: place.into(),
            },
        )
    }

    fn acknowledge_losses(&self) -> Result<()> {
        let losses = quarry_mount::acknowledge_losses(&self.mountpoint)?;
        for loss in &losses {
            note!("quarry: mount: acknowledged that {loss}");
        }
        if losses.is_empty() {
            note!("quarry: mount: there is no loss to acknowledge");
        }
        Ok(())
    }

    fn settings(&self) -> Result<MountSettings> {
        let mut settings = MountSettings::default();
        for list in &self.options {
            settings.add(list).map_err(UsageError::new)?;
        }
        settings.metrics_listen = self.metrics_listen.or(settings.metrics_listen);
        let options = &mut settings.options;
        if self.read_only {
            options.read_only = Some(true);
        }
        options.allow_other |= self.allow_other;
        options.cache = self.cache.or(options.cache);
        let cache_dir = self.cache_dir.as_deref().map(CacheDir::try_parse);
        let cache_dir = cache_dir.transpose().map_err(UsageError::new)?;
        options.cache_dir = cache_dir.or(options.cache_dir.take());
        if let Some(cache) = &mut options.cache_dir {
            // The background process does not keep the working directory.
            cache.dir = absolute(&cache.dir)?;
        }
        if let Some(dir) = &self.subdir {
            options
                .set_subdir(dir.as_bytes())
                .map_err(UsageError::new)?;
        }
        Ok(settings)
    }

    fn plan(&self, context: &Context) -> Result<Plan> {
        let mut settings = self.settings()?;
        let options = &mut settings.options;
        let named = self.source.as_deref().map(Source::parse);
        let (named_file, named_dir) = match named {
            Some(source) => (source.file, source.subdir),
            None => (None, None),
        };
        options.subdir = options.subdir.take().or(named_dir);
        let file = context.cluster.clone();
        let file = file.or(options.cluster.clone()).or(named_file);
        let found = ClientFile::find(file.as_deref())?;
        let source = match &self.source {
            Some(source) => source.clone(),
            None => shown(&absolute(&found.0)?, options.subdir.as_deref()),
        };
        Ok(Plan {
            found,
            settings,
            source,
        })
    }

    /// The options for another process, which must not depend on the working directory or the
    /// environment. Each is one word.
    fn options_for(&self, settings: &MountSettings, file: Option<&Path>) -> Result<Vec<OsString>> {
        let options = &settings.options;
        let mut words: Vec<_> = self.options.iter().map(|list| flag("-o=", list)).collect();
        for (name, path) in [("--cluster=", file), ("-o=log=", options.log.as_deref())] {
            words.extend(path.map(absolute).transpose()?.map(|path| flag(name, path)));
        }
        let cache_dir = options.cache_dir.as_ref().map(|cache| {
            let mut word = flag("--cache-dir=", &cache.dir);
            word.extend(cache.size.map(|size| OsString::from(format!(":{size}"))));
            word
        });
        let others = [
            cache_dir,
            (options.subdir.as_ref()).map(|dir| flag("--subdir=", OsStr::from_bytes(dir))),
            (settings.metrics_listen).map(|address| flag("--metrics-listen=", address.to_string())),
            options.cache.map(|size| flag("--cache=", size.to_string())),
            self.mounter.as_ref().map(|path| flag("--mounter=", path)),
            (self.orphan_timeout).map(|seconds| flag("--orphan-timeout=", seconds.to_string())),
            self.read_only.then(|| "--read-only".into()),
            self.allow_other.then(|| "--allow-other".into()),
        ];
        words.extend(others.into_iter().flatten());
        Ok(words)
    }
}

fn flag(name: &str, value: impl AsRef<OsStr>) -> OsString {
    [name.as_ref(), value.as_ref()].into_iter().collect()
}

/// Formats the mount source as `CLIENT_FILE[:DIR]`.
fn shown(file: &Path, subdir: Option<&[u8]>) -> OsString {
    let mut shown = file.as_os_str().to_owned();
    if let Some(dir) = subdir {
        shown.push(":");
        shown.push(OsStr::from_bytes(dir));
    }
    shown
}
