//! The states of dataservers and disks.

use quarry_common::wire::health::is_out;
use quarry_common::wire::meta::{Liveness, ServerStatus};
use serde::Serialize;

/// The state of a server or a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Up,
    /// The leader was elected too recently to know.
    Unknown,
    Down,
    /// Down for so long that its data is being, or has been, rebuilt elsewhere.
    Out,
    /// A disk that another disk has replaced.
    Replaced,
}

impl State {
    pub fn word(self) -> &'static str {
        match self {
            State::Up => "up",
            State::Unknown => "unknown",
            State::Down => "down",
            State::Out => "out",
            State::Replaced => "replaced",
        }
    }
}

pub fn server_state(server: &ServerStatus) -> State {
    let is_out = !server.disks.is_empty() && server.disks.iter().all(is_out);
    state(server.serves, is_out)
}

pub fn state(serves: Liveness, is_out: bool) -> State {
    match (serves, is_out) {
        (Liveness::Up, _) => State::Up,
        (Liveness::Unknown | Liveness::Down, true) => State::Out,
        (Liveness::Unknown, false) => State::Unknown,
        (Liveness::Down, false) => State::Down,
    }
}
