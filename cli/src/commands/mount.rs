//! `quarry mount`.

use crate::context::Context;
use crate::context::no_leader::require_quorum;
use crate::context::runtime::SHUTDOWN_TIMEOUT;
use crate::error::UsageError;
use crate::os::daemon::{self, Log};
use anyhow::{Result, bail};
use quarry_client::ClientFile;
use quarry_mount::{CacheDir, MountOptions, Source, check_mountpoint, mount, remount};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// A cluster that answers, but not as a whole, is waited for so long.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);

/// Mount the cluster, or a directory of it, as a file system of this machine
///
/// Once close(2) or fsync(2) of a file has returned, what was written is on stable storage of every copy, and whoever reads it
/// from then on, on any machine, sees it. What nobody changes is cached as on a local disk; what another machine changes is
/// dropped from the cache before its call returns ('-o strict' caches nothing). While servers are away programs wait and then go
/// on: after '-o timeout=SECONDS' they get EIO, without it they wait until the cluster is back or they are killed.
///
/// Every directory shows its snapshots in '.snapshot', which no listing has: DIR/.snapshot/NAME is DIR as it was, read-only.
///
/// Root with an admin's client file mounts it with the uids and gids of the cluster, for itself or with --allow-other for
/// everybody. Anybody else acts as the user of the client file, whose files appear as its own.
///
/// In /etc/fstab, with mount.quarry as a link to quarry in /sbin: 'CLIENT_FILE MOUNTPOINT quarry _netdev 0 0', or
/// CLIENT_FILE:DIR for a directory of the cluster.
#[derive(Debug, clap::Args)]
pub struct Mount {
    /// The directory of the cluster that is mounted [default: /]
    #[arg(long, value_name = "DIR")]
    subdir: Option<OsString>,
    /// Change nothing through it
    #[arg(long)]
    read_only: bool,
    /// Let other users use it too, each with its own rights: for root with an admin's client file
    #[arg(long)]
    allow_other: bool,
    /// Memory for what is written and not yet stored, and for what is being read [default: an eighth of the machine's, at most
    /// 256M]. The mount takes up to 200M beside it, with which the kernel remembers 260,000 files; each further gigabyte lets it
    /// remember a million more (before Linux 6.18 the kernel remembers all that it has room for, at 200 bytes each).
    /// What was read stays in the page cache of the system, which is not counted
    #[arg(long, value_name = "SIZE", value_parser = quarry_mount::parse_memory)]
    cache: Option<u64>,
    /// Keep what is read on a disk of this machine too, for clusters that are far away: it is there after a restart, several
    /// mounts of one user may share it, and it may be removed at any time [default size: a tenth of its file system]
    #[arg(long, value_name = "DIR[:SIZE]")]
    cache_dir: Option<OsString>,
    /// Stay in the foreground; Ctrl-C umounts
    #[arg(short, long)]
    foreground: bool,
    /// As mount(8) has them: ro, allow_other, subdir=DIR, cluster=FILE, timeout=SECONDS, strict (believe nothing that was asked
    /// before), ttl=SECONDS (believe names and attributes for so long, whatever others change), cache=SIZE, cache_dir=DIR:SIZE,
    /// log=FILE (else the system's log), containers (allow_other, and this machine alone checks permissions: for user namespaces,
    /// id-mapped mounts, overlays, and capabilities of others than root), suid (set-user-id programs run as such, for root with an
    /// admin's client file), nodev, noexec, noatime, sync, remount (changes ro, suid, nodev, noexec and sync, or their
    /// opposites; all else stays until it is mounted anew)
    #[arg(short = 'o', value_name = "OPTIONS")]
    options: Vec<String>,
    /// What /proc/mounts shows, and what is mounted if nothing else says so
    #[arg(long, hide = true)]
    source: Option<OsString>,
    /// This is the process in the background
    #[arg(long, hide = true)]
    detached: bool,
    /// An existing directory
    mountpoint: PathBuf,
}

/// What is to be mounted, as far as that is known without asking the cluster.
struct Plan {
    found: (PathBuf, ClientFile),
    options: MountOptions,
    source: OsString,
}

impl Mount {
    /// Runs it.
    ///
    /// # Errors
    /// What stands in the way, what the cluster says.
    pub fn run(self, context: &Context) -> Result<()> {
        let plan = self.plan(context)?;
        if plan.options.remount {
            return Ok(remount(&self.mountpoint, &plan.options)?);
        }
        let (place, note) = check_mountpoint(&self.mountpoint, &plan.options)?;
        if let Some(note) = note.filter(|_| !self.detached) {
            eprintln!("quarry: mount: {note}");
        }
        if !self.foreground && !self.detached {
            return daemon::start(&mut self.detached(&plan, &place)?);
        }
        let usual = tracing::level_filters::LevelFilter::WARN;
        quarry_common::telemetry::init_from(false, usual);
        let log = match self.detached {
            true => Some(Log::open(plan.options.log.as_deref())?),
            false => None,
        };
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()?;
        let done = runtime.block_on(self.serve(context, plan, &place, log));
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        done
    }

    fn plan(&self, context: &Context) -> Result<Plan> {
        let mut options = MountOptions::default();
        for list in &self.options {
            options.add(list).map_err(UsageError::new)?;
        }
        if self.read_only {
            options.read_only = Some(true);
        }
        options.allow_other |= self.allow_other;
        options.cache = self.cache.or(options.cache);
        let cache_dir = self.cache_dir.as_deref().map(CacheDir::parse);
        options.cache_dir = cache_dir.or(options.cache_dir);
        if let Some(cache) = &mut options.cache_dir {
            // The process in the background has no folder.
            cache.dir = std::path::absolute(&cache.dir)?;
        }
        if let Some(dir) = &self.subdir {
            options
                .set_subdir(dir.as_bytes())
                .map_err(UsageError::new)?;
        }
        let named = self.source.as_deref().map(Source::parse);
        let (named_file, named_dir) = match named {
            Some(source) => (source.file, source.subdir),
            None => (None, None),
        };
        options.subdir = options.subdir.or(named_dir);
        let file = context.cluster.clone();
        let file = file.or(options.cluster.clone()).or(named_file);
        let found = ClientFile::find(file.as_deref())?;
        let source = match &self.source {
            Some(source) => source.clone(),
            None => shown(&std::path::absolute(&found.0)?, options.subdir.as_deref()),
        };
        Ok(Plan {
            found,
            options,
            source,
        })
    }

    /// The command of the process in the background: it has no folder, and no environment to find anything by.
    fn detached(&self, plan: &Plan, place: &Path) -> Result<Command> {
        let mut command = daemon::current_exe_command()?;
        command.args(["mount", "--detached", "--cluster"]);
        command.arg(std::path::absolute(&plan.found.0)?);
        command.arg("--source").arg(&plan.source);
        if let Some(dir) = &plan.options.subdir {
            command.arg("--subdir").arg(OsStr::from_bytes(dir));
        }
        for list in &self.options {
            command.arg("-o").arg(list);
        }
        if let Some(log) = &plan.options.log {
            let mut option = OsString::from("log=");
            option.push(std::path::absolute(log)?);
            command.arg("-o").arg(option);
        }
        if let Some(size) = plan.options.cache {
            command.arg("--cache").arg(size.to_string());
        }
        if let Some(cache) = &plan.options.cache_dir {
            let mut value = cache.dir.clone().into_os_string();
            if let Some(size) = cache.size {
                value.push(format!(":{size}"));
            }
            command.arg("--cache-dir").arg(value);
        }
        for (flag, is_set) in [
            ("--read-only", self.read_only),
            ("--allow-other", self.allow_other),
        ] {
            if is_set {
                command.arg(flag);
            }
        }
        command.arg("--").arg(place);
        Ok(command)
    }

    async fn serve(
        &self,
        context: &Context,
        plan: Plan,
        place: &Path,
        log: Option<Log>,
    ) -> Result<()> {
        let (path, file) = plan.found;
        let source = plan.source.to_string_lossy();
        let mounting = mount(file.clone(), &source, place, &plan.options);
        let mounting = async {
            match tokio::time::timeout(MOUNT_TIMEOUT, mounting).await {
                Ok(mounted) => Ok::<_, anyhow::Error>(mounted?),
                Err(_) => bail!(
                    "the cluster of {} did not answer within {} s: 'quarry status' shows how it is",
                    path.display(),
                    MOUNT_TIMEOUT.as_secs()
                ),
            }
        };
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut stopped = std::pin::pin!(async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        });
        let mounted = tokio::select! {
            mounted = require_quorum(&file, mounting) => mounted?,
            () = &mut stopped => return Err(crate::error::Interrupted.into()),
        };
        match log {
            Some(log) => daemon::detach(log)?,
            None if context.json => {}
            None => context.print(&format!(
                "{} is ready; Ctrl-C umounts it\n",
                place.display()
            ))?,
        }
        Ok(mounted.serve(stopped).await?)
    }
}

/// `CLIENT_FILE[:DIR]`
fn shown(file: &Path, subdir: Option<&[u8]>) -> OsString {
    let mut shown = file.as_os_str().to_owned();
    if let Some(dir) = subdir {
        shown.push(":");
        shown.push(OsStr::from_bytes(dir));
    }
    shown
}
