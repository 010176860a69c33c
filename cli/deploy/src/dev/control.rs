//! The control socket of `quarry dev --processes`. Only the supervisor, the parent of the servers,
//! sends them signals, so a signal can never reach a recycled pid.
//!
//! A connection carries one request and one reply, each a line of JSON.

use super::directory::DevDir;
use super::servers::{Action, ServerInfo};
use anyhow::{Context as _, Result};
use quarry_common::task;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};

/// The longest request, in bytes.
const REQUEST_LEN_MAX: u64 = 4096;

/// Timeout on both sides. The supervisor normally replies immediately.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of queued requests. Further ones wait in the socket.
const CALLS_MAX: usize = 16;

/// A request to the supervisor.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Returns the state of all servers.
    Status,
    /// Starts an action on a server.
    Act {
        /// The action.
        action: Action,
        /// The server's name.
        server: String,
        /// Data directories to initialize as new disks when a dataserver starts.
        replaced: Vec<PathBuf>,
    },
}

/// The supervisor's reply.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// The state of all servers.
    Servers(Vec<ServerInfo>),
    /// The request was rejected for this reason.
    Refused(String),
}

/// A request that waits for its reply.
pub struct Call {
    /// The request.
    pub request: Request,
    reply: oneshot::Sender<Reply>,
}

impl Call {
    /// Sends the reply.
    pub fn answer(self, reply: Reply) {
        // The requester may have disconnected.
        self.reply.send(reply).ok();
    }
}

/// Returns the socket's path and the open directory that keeps it valid. The path goes through
/// `/proc/self/fd` because socket paths are limited to 107 bytes.
fn socket(dev_dir: &DevDir) -> Result<(PathBuf, File)> {
    let dir = File::open(dev_dir.dir())
        .with_context(|| format!("cannot open {}", dev_dir.dir().display()))?;
    let path = format!("/proc/self/fd/{}/control", dir.as_raw_fd());
    Ok((path.into(), dir))
}

/// Listens for requests. The caller must hold the directory's lock and be inside a tokio runtime.
///
/// # Errors
/// The socket cannot be created.
pub fn listen(dev_dir: &DevDir) -> Result<mpsc::Receiver<Call>> {
    let (path, _dir) = socket(dev_dir)?;
    let failed = || format!("cannot create {}", dev_dir.control().display());
    // Remove the socket that a killed process left behind.
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(failed);
        }
        _ => {}
    }
    let listener = UnixListener::bind(&path).with_context(failed)?;
    let (send, calls) = mpsc::channel(CALLS_MAX);
    task::spawn(async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let served = serve(stream, send.clone());
                    task::spawn(tokio::time::timeout(REQUEST_TIMEOUT, served));
                }
                Err(error) => {
                    tracing::warn!("cannot accept a connection on the control socket: {error}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    });
    Ok(calls)
}

/// Serves one request. A truncated, malformed or unauthorized request gets no reply.
async fn serve(mut stream: tokio::net::UnixStream, calls: mpsc::Sender<Call>) -> Option<()> {
    let asking = stream.peer_cred().ok()?.uid();
    if asking != 0 && asking != rustix::process::geteuid().as_raw() {
        return None;
    }
    let (read, mut write) = stream.split();
    let mut line = String::new();
    let mut read = BufReader::new(read.take(REQUEST_LEN_MAX));
    read.read_line(&mut line).await.ok()?;
    let request = serde_json::from_str(&line).ok()?;
    let (reply, replied) = oneshot::channel();
    calls.send(Call { request, reply }).await.ok()?;
    let mut text = serde_json::to_vec(&replied.await.ok()?).ok()?;
    text.push(b'\n');
    write.write_all(&text).await.ok()
}

/// Sends a request to the supervisor. Returns `None` if there is no listener, which means that the
/// cluster runs in a single process.
///
/// # Errors
/// The supervisor does not reply.
pub fn ask(dev_dir: &DevDir, request: &Request) -> Result<Option<Reply>> {
    let (path, _dir) = socket(dev_dir)?;
    let mut stream = match UnixStream::connect(path) {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::ConnectionRefused
            ) =>
        {
            return Ok(None);
        }
        connected => connected.with_context(|| format!("{}", dev_dir.control().display()))?,
    };
    let mut exchange = || -> std::io::Result<Reply> {
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
        let mut line = serde_json::to_vec(request)?;
        line.push(b'\n');
        stream.write_all(&line)?;
        let mut reply = String::new();
        stream.read_to_string(&mut reply)?;
        Ok(serde_json::from_str(&reply)?)
    };
    let reply = exchange().with_context(|| {
        format!(
            "no reply on {}: the cluster process may be shutting down",
            dev_dir.control().display()
        )
    })?;
    Ok(Some(reply))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_request_is_answered_also_in_a_directory_with_a_long_path() {
        let folder = tempfile::tempdir().unwrap();
        let dev_dir = DevDir::new(folder.path().join("d".repeat(200)));
        dev_dir.make().unwrap();
        let asking = dev_dir.clone();
        let ask = move || super::ask(&asking, &Request::Status);
        assert_eq!(ask().unwrap(), None);
        // A stale socket does not prevent listening.
        let (path, dir) = socket(&dev_dir).unwrap();
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        drop(dir);
        assert!(dev_dir.control().exists());
        assert_eq!(ask().unwrap(), None);
        let mut calls = listen(&dev_dir).unwrap();
        let asked = tokio::task::spawn_blocking(ask);
        let call = calls.recv().await.unwrap();
        assert_eq!(call.request, Request::Status);
        call.answer(Reply::Refused("no".into()));
        let reply = asked.await.unwrap().unwrap();
        assert_eq!(reply, Some(Reply::Refused("no".into())));
    }
}
