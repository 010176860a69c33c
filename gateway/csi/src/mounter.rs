//! Runs a node's mounts as child processes, apart from the plugin, so that the plugin can restart.
//!
//! A connection carries one [`MountRequest`] and its result, both as JSON. The mounter is upgraded last, so it must
//! understand the requests of later releases.

use crate::error::{Failure, Result};
use crate::socket;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::{Child, Command};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Code;

const MESSAGE_LEN_MAX: u64 = 64 << 10;

/// How long mounts may take to end. One that a pod still uses never does.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Serialize, Deserialize)]
pub(crate) struct MountRequest {
    pub subdir: Vec<u8>,
    pub place: PathBuf,
    pub options: Vec<String>,
}

async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    stream.shutdown().await
}

async fn receive<T: serde::de::DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut bytes = Vec::new();
    stream.take(MESSAGE_LEN_MAX).read_to_end(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

impl MountRequest {
    /// Returns when the mount is ready.
    pub async fn send(&self, mounter: &Path) -> Result<()> {
        let exchange = async {
            let mut stream = UnixStream::connect(mounter).await?;
            send(&mut stream, self).await?;
            receive::<std::result::Result<(), String>>(&mut stream).await
        };
        match exchange.await {
            Ok(result) => result.map_err(|text| Failure(Code::Internal, text)),
            Err(error) => Err(Failure(
                Code::Unavailable,
                format!(
                    "the mounter at {} does not answer: {error}",
                    mounter.display()
                ),
            )),
        }
    }
}

/// Starts mounts for a node's plugin.
#[derive(Clone)]
pub struct Mounter {
    /// The `quarry` binary.
    pub program: PathBuf,
    /// The client file of the mounts.
    pub client_file: PathBuf,
}

impl Mounter {
    /// Serves until `stopped` completes, and then ends the mounts.
    pub async fn serve(self, listener: UnixListener, stopped: impl Future<Output = ()>) {
        let (mounts, stop) = (TaskTracker::new(), CancellationToken::new());
        tokio::pin!(stopped);
        loop {
            tokio::select! {
                stream = socket::accept(&listener) => drop(mounts.spawn(self.clone().run(stream, stop.clone()))),
                () = &mut stopped => break,
            }
        }
        drop(listener);
        stop.cancel();
        mounts.close();
        tokio::time::timeout(STOP_TIMEOUT, mounts.wait()).await.ok();
    }

    async fn run(self, mut stream: UnixStream, stop: CancellationToken) -> io::Result<()> {
        let request: MountRequest = receive(&mut stream).await?;
        let started = self.start(&request).await;
        let result = started.as_ref().map(drop).map_err(ToString::to_string);
        // A plugin that has restarted finds the mount when the call is repeated.
        send(&mut stream, &result).await.ok();
        drop(stream);
        let mut child = started?;
        if let Some(mut log) = child.stderr.take() {
            tokio::spawn(async move { tokio::io::copy(&mut log, &mut tokio::io::stderr()).await });
        }
        stop.run_until_cancelled(child.wait()).await;
        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32)) {
            kill_process(pid, Signal::TERM)?;
        }
        let status = child.wait().await?;
        tracing::info!(
            "the mount at {} has ended ({status})",
            request.place.display()
        );
        Ok(())
    }

    async fn start(&self, request: &MountRequest) -> io::Result<Child> {
        let mut command = Command::new(&self.program);
        command
            .args(["mount", "--foreground", "--cluster"])
            .arg(&self.client_file);
        command
            .arg("--subdir")
            .arg(OsStr::from_bytes(&request.subdir));
        command
            .arg("-o")
            .arg(format!("containers,nodev,{}", request.options.join(",")));
        command.arg("--").arg(&request.place);
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        // It prints a line when it is ready.
        if let Some(output) = &mut child.stdout
            && output.read_u8().await.is_ok()
        {
            return Ok(child);
        }
        let ended = child.wait_with_output().await?;
        Err(io::Error::other(format!(
            "{} ({})",
            String::from_utf8_lossy(&ended.stderr).trim(),
            ended.status
        )))
    }
}
