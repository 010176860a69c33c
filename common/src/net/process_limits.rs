//! The limits that the operating system imposes on a process's networking. Peers exchange them in the handshake.

use super::socket;
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};

/// The limits under which a process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessLimits {
    /// The smallest buffer that the kernel granted to one of its UDP sockets, in bytes. It is at most the requested
    /// [`BUFFER_LEN`](super::BUFFER_LEN).
    pub socket_buffer_len: u64,
    /// The process's limit on open files; `u64::MAX` if it has none.
    pub open_files_max: u64,
}

impl ProcessLimits {
    pub(super) fn current() -> ProcessLimits {
        ProcessLimits {
            socket_buffer_len: socket::smallest_buffer_len() as u64,
            open_files_max: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
        }
    }
}
