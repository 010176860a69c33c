//! Short-circuit reads: passes chunk files to clients on this host, so that they bypass the
//! network.

use super::Readable;
use super::tickets::{Granted, Tickets};
use crate::disk::Disk;
use crate::node::Node;
use crate::node::caller::Caller;
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::limits::{REDEEM_WAIT, REDEEMED_AT_ONCE_MAX};
use quarry_common::token::Capability;
use quarry_common::wire::data::DataReply;
use quarry_common::wire::data::ticket::{FileRun, FileTicket, Secret, socket_name};
use quarry_common::{Code, Error, Result};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use std::fs::File;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

/// The pause after a failed accept, for example because of too many open files.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// The socket and the tickets for short-circuit reads.
pub struct Files {
    /// The random value from which the Unix socket's name is derived.
    socket: Secret,
    tickets: Tickets,
}

impl Files {
    /// Listens on a Unix socket under a new name. Needs a tokio runtime.
    ///
    /// # Errors
    /// The error from binding the socket. Local clients then read over the network.
    pub fn listen() -> io::Result<(Files, UnixListener)> {
        let socket = rand::random();
        let listener = UnixListener::bind(socket_name(&socket))?;
        let tickets = Tickets::default();
        Ok((Files { socket, tickets }, listener))
    }

    /// Invalidates all tickets that were not redeemed yet. Their holders read over the network instead.
    pub fn cancel_tickets(&self) {
        self.tickets.clear();
    }
}

/// Answers a [`quarry_common::wire::data::DataRequest::FileTicket`].
///
/// # Errors
/// `BadCapability`, `NotMember`, `ChunkMissing`.
pub async fn ticket(
    node: &Node,
    caller: Caller,
    disk: DiskId,
    name: (PoolId, ChunkId),
    capability: &Capability,
) -> Result<DataReply> {
    let readable = Readable::admit(node, caller, disk, name, None, capability)?;
    // The reads that follow bypass this process.
    node.pace.note_client();
    // No ticket for an erasure-coded chunk: the client would mistake a fragment's cells for the chunk's bytes.
    let Some(files) = node.files.as_ref().filter(|_| readable.coded.is_none()) else {
        return Ok(DataReply::FileTicket(None));
    };
    let look = move |disk: &Disk| disk.layout(name.0, name.1);
    let layout = match node.turns.take(&readable.disk, look).await {
        Err(error) if error.code == Code::ChunkMissing => {
            return Err(readable.lacking(0, error.text));
        }
        // The intact blocks of a quarantined replica are read over the network.
        Err(error) if error.code == Code::ChecksumMismatch => None,
        layout => layout?,
    };
    let Some(layout) = layout else {
        return Ok(DataReply::FileTicket(None));
    };
    let secret = rand::random();
    let proof = rand::random();
    let granted = Granted {
        disk,
        pool: name.0,
        chunk: name.1,
        proof,
    };
    let issued = files.tickets.issue(secret, granted, Instant::now());
    if issued {
        node.metrics.local_open_bytes.add(layout.len.into());
        node.budgets.note_local_read(disk, layout.len);
    }
    let runs = layout.runs.into_iter().map(|run| FileRun {
        file_at: run.file_at,
        len: run.len,
    });
    Ok(DataReply::FileTicket(issued.then(|| FileTicket {
        socket: files.socket,
        secret,
        proof,
        len: layout.len,
        crc: layout.crc,
        runs: runs.collect(),
        crcs: layout.crcs,
    })))
}

/// Exchanges tickets for file descriptors. Any local process can connect, but it has a short timeout and gets nothing
/// without a ticket. Connections run in `tasks`, so that shutdown can wait for them.
pub async fn hand_out(node: Arc<Node>, listener: UnixListener, tasks: TaskTracker) {
    let callers = Arc::new(Semaphore::new(REDEEMED_AT_ONCE_MAX));
    // The semaphore is never closed.
    while let Ok(permit) = Arc::clone(&callers).acquire_owned().await {
        match listener.accept().await {
            Ok((mut stream, _)) => {
                let node = Arc::clone(&node);
                tasks.spawn(async move {
                    let redeemed = tokio::time::timeout(REDEEM_WAIT, redeem(&node, &mut stream));
                    match redeemed.await {
                        Ok(Ok(())) => {}
                        Ok(Err(error)) => {
                            tracing::debug!("cannot pass a chunk file to a local client: {error}")
                        }
                        Err(_) => {
                            tracing::debug!("a local client did not present a ticket in time")
                        }
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!("cannot accept a local client: {error}");
                tokio::time::sleep(ACCEPT_AGAIN).await;
            }
        }
    }
}

/// Serves one caller.
async fn redeem(node: &Node, stream: &mut UnixStream) -> Result<()> {
    let mut secret = Secret::default();
    let broken = |error: io::Error| Error::malformed(format!("socket error: {error}"));
    stream.read_exact(&mut secret).await.map_err(broken)?;
    let tickets = node.files.as_ref().map(|files| &files.tickets);
    let granted = tickets.and_then(|tickets| tickets.redeem(&secret, Instant::now()));
    let granted = granted.ok_or_else(|| Error::malformed("invalid or expired ticket"))?;
    let disk = &node.disks.find(granted.disk)?;
    let opening = move |disk: &Disk| disk.open_file(granted.pool, granted.chunk);
    let file = node.turns.take(disk, opening).await?;
    let sent = stream.async_io(Interest::WRITABLE, || send(stream, &granted.proof, &file));
    sent.await.map_err(broken)
}

/// Sends the proof and the descriptor of the file.
fn send(stream: &UnixStream, proof: &Secret, file: &File) -> io::Result<()> {
    let files = [file.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&files));
    // The socket's buffer is empty, so this short message is never sent partially.
    let proof = [IoSlice::new(proof)];
    rustix::net::sendmsg(stream, &proof, &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}
