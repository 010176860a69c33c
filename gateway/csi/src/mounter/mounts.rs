//! Starts mounts, and takes over those of earlier mounters. The kernel's mount table is the only record of them.

use super::request::{MountRequest, receive, send};
use super::{MounterSettings, process};
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_mount::{MountEntry, mount_table, resolved};
use rustix::io::Errno;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::process::Command;

/// How long a mount may take to answer before the mounter reports it.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The default of [`MounterSettings::orphan_timeout`]: twice the longest delay before the kubelet restarts a container.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(600);

pub struct Mounts {
    pub settings: MounterSettings,
    /// The mount points of this mounter's child processes, for as long as they run.
    own: Mutex<HashMap<PathBuf, Weak<()>>>,
    status: Mutex<String>,
}

impl Mounts {
    pub fn new(settings: MounterSettings) -> Mounts {
        Mounts {
            settings,
            own: Mutex::default(),
            status: Mutex::default(),
        }
    }

    /// Logs a change of status, and writes it for the readiness probe.
    pub fn report(&self, status: &str) {
        let mut last = lock(&self.status);
        if *last == status {
            return;
        }
        tracing::info!("{status}");
        if let Some(file) = &self.settings.status_file
            && let Err(error) = std::fs::write(file, format!("{status}\n"))
        {
            return tracing::warn!("cannot write {}: {error}", file.display());
        }
        status.clone_into(&mut last);
    }

    /// The start of a mount's source. It tells the mount from its bind mounts, and from those of other drivers.
    fn tag(&self, place: &Path) -> String {
        let parts =
            [self.settings.endpoint.as_path(), place].map(|path| path.as_os_str().as_bytes());
        format!("csi-{}:", &blake3::hash(&parts.join(&0)).to_hex()[..16])
    }

    async fn start(&self, place: &Path, options: &[&OsStr]) -> io::Result<()> {
        let settings = &self.settings;
        let mut command = Command::new(&settings.program);
        command
            .args(["mount", "--foreground", "--cluster"])
            .arg(&settings.client_file);
        let timeout = settings.orphan_timeout.unwrap_or(ORPHAN_TIMEOUT);
        command.arg("--mounter").arg(&settings.endpoint);
        command.arg(format!("--orphan-timeout={}", timeout.as_secs()));
        command.args(options).arg("--").arg(place);
        let running = Arc::new(());
        lock(&self.own).insert(place.to_owned(), Arc::downgrade(&running));
        let mut child = process::start(command, settings.cgroups.as_deref()).await?;
        let place = place.to_owned();
        tokio::spawn(async move {
            if let Ok(status) = child.wait().await {
                tracing::info!("the process for {} has ended ({status})", place.display());
            }
            drop(running);
        });
        Ok(())
    }

    async fn mount(&self, request: MountRequest) -> io::Result<()> {
        let place = resolved(&request.place)?;
        let source = [b"--source=", self.tag(&place).as_bytes(), &request.subdir].concat();
        let subdir = [b"--subdir=", &request.subdir[..]].concat();
        let options = format!("-o=containers,nodev,{}", request.options.join(","));
        self.start(
            &place,
            &[&source[..], &subdir, options.as_bytes()].map(OsStr::from_bytes),
        )
        .await
    }

    /// Answers a request of the node's plugin.
    pub async fn answer(self: Arc<Self>, mut stream: UnixStream) -> io::Result<()> {
        let mounted = self.mount(receive(&mut stream).await?).await;
        send(&mut stream, &mounted.map_err(|error| error.to_string())).await
    }

    /// Whether a mount has a process. This waits during an outage.
    async fn is_alive(&self, entry: &MountEntry) -> bool {
        let place = entry.place.clone();
        let mut asked = std::pin::pin!(task::spawn_blocking(
            move || rustix::fs::statvfs(place).err()
        ));
        let answer = loop {
            match tokio::time::timeout(ANSWER_TIMEOUT, &mut asked).await {
                Ok(answer) => break answer,
                Err(_) => self.report(&format!(
                    "{} is waiting for its cluster: if that is gone, run 'quarry umount --force' on it",
                    entry.place.display()
                )),
            }
        };
        !matches!(
            answer,
            Ok(Some(Errno::NOTCONN | Errno::CONNABORTED | Errno::NOENT))
        )
    }

    /// Takes over the mounts of other mounters. One that fails goes on as before, and does not hold up the rest.
    pub async fn take_over(&self) -> io::Result<()> {
        let untagged = format!("{}:/", self.settings.client_file.display());
        let mut result = Ok(());
        lock(&self.own).retain(|_, running| running.strong_count() > 0);
        for entry in mount_table()?.into_iter().filter(MountEntry::is_ours) {
            let (place, source) = (&entry.place, &entry.source);
            let is_own = lock(&self.own).contains_key(place);
            if source.starts_with(&self.tag(place)) && !is_own && self.is_alive(&entry).await {
                let taken = self.start(place, &[OsStr::new("--takeover")]).await;
                result =
                    result.and(taken.inspect(|()| tracing::info!("took over {}", place.display())));
            } else if source.starts_with(&untagged)
                && source.ends_with("/data")
                && self.is_alive(&entry).await
            {
                result = result.and(Err(io::Error::other(format!(
                    "the mounter of release 0.3.0 serves {}, and cannot hand it over: drain this node",
                    &source[untagged.len() - 1..]
                ))));
            }
        }
        result
    }
}
