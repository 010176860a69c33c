//! The roles of `quarry mount`: the supervisor, the worker that it starts, and the caller of a takeover.

use super::{Mount, Plan};
use crate::context::Context;
use crate::context::runtime::SHUTDOWN_TIMEOUT;
use crate::context::runtime::readiness::announce;
use crate::error::{Exit, Interrupted, Reported};
use crate::os::daemon::{self, Log};
use anyhow::{Context as _, Result, bail};
use quarry_admin::no_leader::require_quorum;
use quarry_client::ClientFile;
use quarry_common::error::{Code, Error};
use quarry_mount::{Launch, Mounted, Supervisor, Takeover, Worker, leads_through, mount_with};
use rustix::fs::{MemfdFlags, Mode, fchmod, memfd_create};
use rustix::process::{Signal, set_parent_process_death_signal};
use std::ffi::OsString;
use std::fs::File;
use std::io::Write;
use std::os::fd::IntoRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// The option of the processes of a background mount.
pub const DETACHED: &str = "--detached";

/// How long to wait for a cluster that has a quorum but does not complete the mount.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);

/// A path from which child processes can read the client file, even if it is standard input or the mount hides it.
pub fn readable_again((path, file): &(PathBuf, ClientFile), place: &Path) -> Result<PathBuf> {
    if path != Path::new("/dev/stdin") && !leads_through(&std::path::absolute(path)?, place) {
        return Ok(path.clone());
    }
    let mut copy = File::from(memfd_create("client.toml", MemfdFlags::empty())?);
    fchmod(&copy, Mode::RUSR | Mode::WUSR)?;
    copy.write_all(file.to_toml().as_bytes())?;
    Ok(format!("/proc/self/fd/{}", copy.into_raw_fd()).into())
}

/// Adds options, and removes those that they replace. Lists after `-o` add up.
fn override_options(options: &mut Vec<OsString>, new: Vec<OsString>) {
    fn key(word: &OsString) -> Option<&[u8]> {
        let bytes = word.as_bytes();
        let mut parts = bytes.split(|byte| *byte == b'=' && bytes.starts_with(b"--"));
        parts.next()
    }
    options.retain(|old| new.iter().all(|word| key(word) != key(old)));
    options.extend(new);
}

fn init_logging() {
    quarry_common::telemetry::init_from(false, tracing::level_filters::LevelFilter::WARN);
}

fn announce_ready(context: &Context, place: &Path) {
    if context.json {
        announce("")
    } else {
        announce(&format!(
            "{} is ready; press Ctrl-C to unmount\n",
            place.display()
        ))
    }
}

impl Mount {
    /// The log of a background mount.
    fn open_log(&self) -> Result<Option<Log>> {
        let file = self.settings()?.options.log;
        self.detached
            .then(|| Log::open(file.as_deref()))
            .transpose()
    }

    /// Mounts, and supervises the mount until it ends.
    pub(super) fn supervise(&self, context: &Context, launch: Launch) -> Result<()> {
        init_logging();
        let log = self.open_log()?;
        let place = PathBuf::from(&launch.place);
        let started = Supervisor::mount(launch).context("cannot start the mount's process")?;
        let supervisor = started.map_err(Exit)?;
        match log {
            Some(log) => daemon::detach(log, true)?,
            None => announce_ready(context, &place),
        }
        Err(Exit(supervisor.run()).into())
    }

    /// Continues to supervise after this binary has replaced the previous one.
    pub(super) fn supervise_again(&self) -> Result<()> {
        let supervisor = Supervisor::inherit()?;
        init_logging();
        // The mount must not end for lack of a log.
        if let Ok(Some(log)) = self.open_log() {
            log.capture_stderr().ok();
        }
        Err(Exit(supervisor.run()).into())
    }

    pub(super) fn take_over(&self, context: &Context) -> Result<()> {
        let settings = self.settings()?;
        let file = context
            .cluster
            .as_ref()
            .or(settings.options.cluster.as_ref());
        let options = self.options_for(&settings, file.map(PathBuf::as_path))?;
        let shown = self.mountpoint.display();
        let takeover = Takeover::connect(&self.mountpoint)
            .with_context(|| format!("cannot take over {shown}"))?;
        let mut launch = takeover.launch();
        override_options(&mut launch.options, options);
        let failed = || format!("cannot take over {shown}, which goes on as before");
        if !self.foreground {
            return takeover.in_place(launch).with_context(failed);
        }
        init_logging();
        launch.options.retain(|word| word != DETACHED);
        launch.place = quarry_mount::resolved(&self.mountpoint)?.into();
        let supervisor = takeover.here(launch).with_context(failed)?;
        announce_ready(context, &self.mountpoint);
        Err(Exit(supervisor.run()).into())
    }

    /// Serves the mount for a supervisor.
    pub(super) fn work(&self, context: &Context) -> Result<()> {
        if !self.detached {
            // Killing a foreground command must end all of its processes.
            set_parent_process_death_signal(Some(Signal::KILL))?;
        }
        let worker = Worker::inherit()?;
        let runtime =
            quarry_common::threads::build(&mut tokio::runtime::Builder::new_multi_thread())?;
        let done = runtime.block_on(async {
            let mut terminate = signal(SignalKind::terminate())?;
            let mut interrupt = signal(SignalKind::interrupt())?;
            let mut stopped = std::pin::pin!(async {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                }
            });
            let started = tokio::select! {
                started = self.start(context, &worker) => started,
                () = &mut stopped => Err(Interrupted.into()),
            };
            match started {
                Err(error) if !worker.is_first() => {
                    let code = error.downcast_ref::<Error>().map(|error| error.code);
                    match (code, self.settings()?.options.timeout) {
                        (Some(Code::Unreachable), None) => worker.report_outage(error.to_string()),
                        _ => worker.report_failure(crate::error::text(&error)),
                    }
                    Err(Reported.into())
                }
                Err(error) => Err(error),
                Ok(mounted) => {
                    if let Some((mounter, seconds)) = self.mounter.clone().zip(self.orphan_timeout)
                    {
                        mounted.abort_when_orphaned(mounter, Duration::from_secs(seconds.into()));
                    }
                    Ok(mounted.serve(stopped).await?)
                }
            }
        });
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        done
    }

    /// Continues the mount after a crash, and does without each file that is gone or on the mount. `last_file` is the
    /// client file of the crashed process.
    async fn recover(
        &self,
        context: &Context,
        worker: &Arc<Worker>,
        last_file: &str,
    ) -> Result<Mounted> {
        let is_usable = |path: &&Path| !leads_through(path, &self.mountpoint);
        let mut settings = self.settings()?;
        init_logging();
        if self.detached {
            let log = Log::open(settings.options.log.as_deref().filter(is_usable));
            daemon::detach(log.or_else(|_| Log::open(None))?, false)?;
        }
        let is_lost = |dir: &Path| !is_usable(&dir) || !dir.is_dir();
        if let Some(cache) = settings
            .options
            .cache_dir
            .take_if(|cache| is_lost(&cache.dir))
        {
            tracing::warn!(
                "continuing without the disk cache: {} is gone, or on the mount",
                cache.dir.display()
            );
        }
        // The stored file may have a renewed certificate.
        let last = ClientFile::parse(last_file)?;
        let stored = context
            .cluster
            .as_deref()
            .filter(is_usable)
            .and_then(|path| ClientFile::load(path).ok());
        let file = stored.filter(|file| file.cluster == last.cluster && file.user == last.user);
        Ok(worker
            .continue_mount(file.unwrap_or(last), &self.mountpoint, &settings)
            .await?)
    }

    async fn start(&self, context: &Context, worker: &Arc<Worker>) -> Result<Mounted> {
        if let Some(file) = worker.crashed_client_file() {
            return self.recover(context, worker, file).await;
        }
        let options = self.settings()?.options;
        let own_files = [
            context.cluster.clone(),
            options.log,
            options.cache_dir.map(|cache| cache.dir),
        ];
        for path in own_files.into_iter().flatten() {
            // Opening it would wait for this very process.
            if !worker.is_first() && leads_through(&path, &self.mountpoint) {
                bail!("{} is hidden by the mount, or stored on it", path.display());
            }
        }
        let Plan {
            found: (path, file),
            settings,
            source,
        } = self.plan(context)?;
        init_logging();
        let log = self.open_log()?;
        let place = &self.mountpoint;
        let detach = || log.map_or(Ok(()), |log| daemon::detach(log, false));
        if !worker.is_first() {
            detach()?;
            return Ok(worker.continue_mount(file, place, &settings).await?);
        }
        let source = source.to_string_lossy();
        let mounting = mount_with(file.clone(), &source, place, &settings);
        let mounting = async {
            match tokio::time::timeout(MOUNT_TIMEOUT, mounting).await {
                Ok(mounted) => Ok::<_, anyhow::Error>(mounted?),
                Err(_) => bail!(
                    "the cluster in {} did not respond within {} s: check it with 'quarry status'",
                    path.display(),
                    MOUNT_TIMEOUT.as_secs()
                ),
            }
        };
        let mounted = require_quorum(&file, mounting).await?;
        detach()?;
        worker.announce(&mounted);
        Ok(mounted)
    }
}
