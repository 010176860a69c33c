//! Listens on a TCP address or a Unix socket.

use crate::config::{CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS_MAX, Listen};
use quarry_common::{Code, Error, Result};
use quarry_monitor::tcp::{self, Acceptor, Slot};
use rustix::net::sockopt;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixListener, UnixSocket, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const BACKLOG: u32 = 1_024;

/// The widest mode of a Unix socket. The umask decides whether the group may connect.
const SOCKET_MODE_MAX: u32 = 0o660;

/// The send buffer of a Unix socket, which the kernel does not grow by itself. The kernel may grant less.
const SEND_BUFFER_LEN: usize = 4 << 20;

/// The interval at which the kernel probes an idle TCP peer.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a peer's machine may be unreachable. Its connection then ends, which frees its volume for another writer.
const UNREACHABLE_MILLIS: u32 = 60_000;

/// A connection of any kind.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

pub(crate) type Stream = Box<dyn Duplex>;

/// A connection's place within the limit on connections.
pub(crate) enum Admission {
    /// A newer connection can take the place until the peer is authenticated.
    Tcp(Slot),
    /// The socket's permissions have authenticated the peer.
    Unix { _permit: OwnedSemaphorePermit },
}

impl Admission {
    /// Completes when the connection has lost its place.
    pub async fn evicted(&self) {
        match self {
            Admission::Tcp(slot) => slot.evicted.cancelled().await,
            Admission::Unix { .. } => std::future::pending().await,
        }
    }

    /// Protects the connection from eviction.
    pub fn establish(&self) {
        if let Admission::Tcp(slot) = self {
            slot.establish();
        }
    }
}

/// A listening socket.
pub(crate) enum Listener {
    Tcp(Acceptor),
    Unix {
        file: SocketFile,
        socket: UnixListener,
        connections: Arc<Semaphore>,
    },
}

impl Listener {
    /// Returns the listener and its address, with the port that the kernel chose for port 0 or with an absolute path.
    pub async fn bind(listen: &Listen) -> Result<(Listener, Listen)> {
        match listen {
            Listen::Tcp(address) => {
                let (listener, bound) = tcp::bind(*address)?;
                let per_address_max = if bound.ip().is_loopback() {
                    CONNECTIONS_MAX
                } else {
                    CONNECTIONS_PER_ADDRESS_MAX
                };
                let acceptor = Acceptor::new(listener, CONNECTIONS_MAX, per_address_max);
                Ok((Listener::Tcp(acceptor), Listen::Tcp(bound)))
            }
            Listen::Unix(path) => Listener::bind_unix(path).await.map_err(|error| {
                let text = format!("cannot listen on {listen}: {error}; choose another path");
                Error::new(Code::Configuration, text)
            }),
        }
    }

    async fn bind_unix(path: &Path) -> io::Result<(Listener, Listen)> {
        remove_if_stale(path).await?;
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        let created = fs::symlink_metadata(path)?;
        let file = SocketFile {
            path: std::path::absolute(path)?,
            inode: created.ino(),
        };
        // Nobody can connect before `listen`.
        let mode = Permissions::from_mode(created.mode() & SOCKET_MODE_MAX);
        fs::set_permissions(path, mode)?;
        let bound = Listen::Unix(file.path.clone());
        let listener = Listener::Unix {
            file,
            socket: socket.listen(BACKLOG)?,
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        };
        Ok((listener, bound))
    }

    /// Returns the next connection, with a description of its peer for the log.
    pub async fn accept(&mut self) -> io::Result<(Stream, String, Admission)> {
        match self {
            Listener::Tcp(acceptor) => {
                let (stream, peer, slot) = acceptor.accept().await;
                configure(&stream)?;
                let stream: Stream = Box::new(stream);
                Ok((stream, peer.to_string(), Admission::Tcp(slot)))
            }
            Listener::Unix {
                file,
                socket,
                connections,
            } => {
                let (stream, _) = socket.accept().await?;
                let Ok(permit) = Arc::clone(connections).try_acquire_owned() else {
                    let text = format!("the limit of {CONNECTIONS_MAX} connections is reached");
                    return Err(io::Error::other(text));
                };
                sockopt::set_socket_send_buffer_size(&stream, SEND_BUFFER_LEN)?;
                let peer = match stream.peer_cred()?.pid() {
                    Some(pid) => format!("process {pid}"),
                    None => file.path.display().to_string(),
                };
                let stream: Stream = Box::new(stream);
                Ok((stream, peer, Admission::Unix { _permit: permit }))
            }
        }
    }
}

fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_user_timeout(stream, UNREACHABLE_MILLIS)?;
    Ok(())
}

/// Removes the socket of a gateway that was killed. It must be a socket, and refuse a connection.
async fn remove_if_stale(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(found) if !found.file_type().is_socket() => {
            Err(io::Error::other("it exists and is not a socket"))
        }
        Ok(_) => match UnixStream::connect(path).await {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path),
            Err(error) => Err(error),
            Ok(_) => Err(io::Error::other("another program listens there")),
        },
    }
}

/// The file of a Unix socket. Dropping it removes the file, unless another has taken its place.
pub(crate) struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let is_ours = fs::symlink_metadata(&self.path)
            .is_ok_and(|found| found.file_type().is_socket() && found.ino() == self.inode);
        if is_ours {
            // The next start removes a file that is left behind.
            fs::remove_file(&self.path).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_stale_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nbd.sock");
        let listen = Listen::Unix(path.clone());

        fs::write(&path, "precious").unwrap();
        assert!(Listener::bind(&listen).await.is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), "precious");
        fs::remove_file(&path).unwrap();

        let other = UnixListener::bind(&path).unwrap();
        assert!(Listener::bind(&listen).await.is_err());
        drop(other);

        let (listener, bound) = Listener::bind(&listen).await.unwrap();
        assert_eq!(bound, listen);
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o007, 0);
        drop(listener);
        assert!(!path.exists());
    }
}
