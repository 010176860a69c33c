//! The messages between a supervisor, its workers and `quarry mount --takeover`.
//!
//! Each is JSON after its length, with file descriptors attached. Different releases talk to each other, so a new field
//! needs a default.

use crate::lifecycle::setup::MountIdentity;
use crate::restart::entry::SavedClientFile;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

const FILES_MAX: usize = 4;
const MESSAGE_LEN_MAX: u32 = 1 << 20;

/// How to start the processes of a mount.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Launch {
    /// The options of `quarry mount`. They do not depend on the working directory.
    pub options: Vec<OsString>,
    /// The mount point.
    pub place: OsString,
}

/// A supervisor's state, apart from its file descriptors.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Supervision {
    pub launch: Launch,
    pub identity: MountIdentity,
    /// The name of the listening socket.
    pub address: String,
    /// The pid of the worker.
    pub worker: u32,
}

/// The comments name the attached descriptors in brackets.
#[derive(Debug, Serialize, Deserialize)]
pub enum Message {
    /// To the first worker, which mounts and answers `Ready`.
    Mount {
        address: String,
    },
    /// To a later worker, which connects and answers `Prepared`. (device)
    Prepare {
        address: String,
        identity: MountIdentity,
        /// Set after a crash.
        #[serde(default)]
        client_file: Option<SavedClientFile>,
    },
    Prepared,
    /// To the old worker, which answers `Paused`.
    Pause,
    /// (a copy of its store)
    Paused,
    /// To the prepared worker, which answers `Ready`. (the old store)
    Restore {
        is_takeover: bool,
    },
    /// (device, the worker's store)
    Ready(MountIdentity),
    /// To the paused worker, which answers `Retired` and exits.
    Retire,
    Retired,
    /// To a ready or paused worker. It has no answer.
    Serve,
    /// To a supervisor, which answers `State`. (its worker's store)
    Hello,
    /// A supervisor also sends this to the binary that replaces it. (device, store, listener, the worker's socket)
    State(Supervision),
    /// To a supervisor: replace the worker, and answer `Done`. (the new binary)
    Replace(Launch),
    /// To a supervisor: wait while the sender replaces the worker, and exit after its `Done`.
    Move,
    Done,
    /// Takes the place of any answer.
    Failed(String),
    /// Like `Failed`, if the cause is an outage that the mount has to wait out.
    Outage(String),
}

/// A message with its descriptors.
pub type Received = (Message, Vec<OwnedFd>);

/// The error for a message that does not fit the exchange.
pub fn unexpected(message: Message) -> io::Error {
    match message {
        Message::Failed(text) => io::Error::other(text),
        Message::Outage(text) => io::Error::new(io::ErrorKind::HostUnreachable, text),
        other => io::Error::other(format!("unexpected message: {other:?}")),
    }
}

/// Checks the number of received descriptors.
pub fn exactly<const COUNT: usize>(files: Vec<OwnedFd>) -> io::Result<[OwnedFd; COUNT]> {
    let missing =
        |_| io::Error::other("a file descriptor did not arrive: too many files may be open");
    files.try_into().map_err(missing)
}

/// Sends a message.
pub fn send(
    mut socket: &UnixStream,
    message: &Message,
    files: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let text = serde_json::to_vec(message)?;
    let bytes = [&(text.len() as u32).to_le_bytes()[..], &text].concat();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(files));
    let sent = sendmsg(
        socket,
        &[IoSlice::new(&bytes)],
        &mut control,
        SendFlags::NOSIGNAL,
    )?;
    socket.write_all(&bytes[sent..])
}

/// Waits for a message.
pub fn receive(mut socket: &UnixStream) -> io::Result<Received> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut len = [0; 4];
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::WAITALL;
    let read = || {
        recvmsg(
            socket,
            &mut [IoSliceMut::new(&mut len)],
            &mut control,
            flags,
        )
    };
    if rustix::io::retry_on_intr(read)?.bytes < len.len() {
        return Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            "the process has exited",
        ));
    }
    let mut files = Vec::new();
    for attached in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = attached {
            files.extend(rights);
        }
    }
    let mut text = vec![0; u32::from_le_bytes(len).min(MESSAGE_LEN_MAX) as usize];
    socket.read_exact(&mut text)?;
    Ok((serde_json::from_slice(&text)?, files))
}
