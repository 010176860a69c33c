//! The names and states of a development cluster's servers, and the table of which action is
//! allowed in which state.

use super::directory::{DevDir, Topology};
use quarry_admin::text::table::Table;
use quarry_common::ids::ServerId;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::PathBuf;

/// A server, displayed as its name: `meta-1`, `data-3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Server {
    /// A metaserver.
    Meta(ServerId),
    /// A dataserver.
    Data(ServerId),
}

impl Server {
    /// All servers of a cluster and their addresses, in the order in which they start.
    pub fn all(topology: &Topology) -> Vec<(Server, String)> {
        let metaservers = topology.metaservers().into_iter();
        let metaservers = metaservers.map(|(id, address)| (Server::Meta(id), address));
        let dataservers = topology.dataserver_addresses().into_iter();
        let dataservers = dataservers.map(|(id, address)| (Server::Data(id), address));
        metaservers.chain(dataservers).collect()
    }

    /// Returns the server's id.
    pub fn id(self) -> ServerId {
        match self {
            Server::Meta(id) | Server::Data(id) => id,
        }
    }

    /// The path of its log file.
    pub fn log(self, dev_dir: &DevDir) -> PathBuf {
        dev_dir.dir().join(format!("{self}.log"))
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Server::Meta(id) => write!(f, "meta-{id}"),
            Server::Data(id) => write!(f, "data-{id}"),
        }
    }
}

/// The state of a server's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The process exists but has not announced readiness.
    Starting,
    /// The server is ready.
    Running,
    /// The process is stopped by SIGSTOP and keeps all its resources.
    Paused,
    /// The server has no process.
    Dead,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            State::Starting => "starting",
            State::Running => "running",
            State::Paused => "paused",
            State::Dead => "dead",
        })
    }
}

/// A server as `quarry dev status` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerInfo {
    /// The server's name.
    pub name: String,
    /// The server's id.
    pub server: ServerId,
    /// The server's listen address.
    pub address: String,
    /// The server's pid, which all servers share in single-process mode.
    pub pid: Option<u32>,
    /// The state of the server's process.
    pub state: State,
    /// The exit status of its latest process, if it is dead.
    pub ended: Option<String>,
    /// The log of its process, if it has one of its own.
    pub log: Option<PathBuf>,
    /// The log offset at which its latest process started writing.
    pub log_from: u64,
}

/// An action on a server that has its own process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// SIGKILL.
    Kill,
    /// SIGSTOP.
    Pause,
    /// SIGCONT.
    Resume,
    /// A new process on the same state.
    Start,
}

impl Action {
    /// Checks that the action is allowed in `state`. `place` is the ` --dir DIR` suffix for
    /// suggested commands.
    ///
    /// # Errors
    /// A message with the server's state and the next step.
    pub fn check(self, name: &str, state: State, place: &str) -> Result<(), String> {
        let start = format!("restart it with 'quarry dev start {name}{place}'");
        let resume = format!("resume it with 'quarry dev resume {name}{place}'");
        Err(match (self, state) {
            (Action::Kill, State::Starting | State::Running | State::Paused)
            | (Action::Pause, State::Starting | State::Running)
            | (Action::Resume, State::Paused)
            | (Action::Start, State::Dead) => return Ok(()),
            (Action::Kill, State::Dead) => format!("{name} is already dead: {start}"),
            (Action::Pause | Action::Resume, State::Dead) => format!("{name} is dead: {start}"),
            (Action::Pause, State::Paused) => format!("{name} is already paused: {resume}"),
            (Action::Resume, State::Starting | State::Running) => {
                format!("{name} is {state}, not paused: nothing to resume")
            }
            (Action::Start, State::Paused) => format!("{name} is paused, not dead: {resume}"),
            (Action::Start, State::Starting | State::Running) => {
                format!("{name} is already {state}: nothing to start")
            }
        })
    }

    /// Whether the action is complete once the server is in `state`.
    pub fn is_done(self, state: State) -> bool {
        match self {
            Action::Kill => state == State::Dead,
            Action::Pause => state == State::Paused,
            Action::Resume => matches!(state, State::Starting | State::Running),
            Action::Start => state == State::Running,
        }
    }
}

/// The table of `quarry dev status`.
pub fn text(servers: &[ServerInfo]) -> String {
    let mut table = Table::new(&["name", "id", "address", "pid", "state"], &[1, 3]);
    for server in servers {
        let state = match &server.ended {
            Some(how) => format!("{} ({how})", server.state),
            None => server.state.to_string(),
        };
        table.row(vec![
            server.name.clone(),
            server.server.to_string(),
            server.address.clone(),
            server.pid.map_or("-".to_owned(), |pid| pid.to_string()),
            state,
        ]);
    }
    table.text()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACTIONS: [Action; 4] = [Action::Kill, Action::Pause, Action::Resume, Action::Start];
    const STATES: [State; 4] = [State::Starting, State::Running, State::Paused, State::Dead];

    #[test]
    fn redundant_actions_are_rejected_with_a_remedy() {
        for action in ACTIONS {
            for state in STATES {
                let checked = action.check("data-3", state, " --dir /d");
                if action.is_done(state) {
                    assert!(checked.is_err(), "{action:?} of {state}");
                }
                let Err(text) = checked else { continue };
                let remedy = match state {
                    State::Dead => "quarry dev start data-3 --dir /d",
                    State::Paused => "quarry dev resume data-3 --dir /d",
                    State::Starting | State::Running => "nothing to",
                };
                let parts = ["data-3", &state.to_string(), remedy];
                assert!(parts.iter().all(|part| text.contains(part)), "{text}");
            }
            let possible = STATES.map(|state| action.check("x", state, "").is_ok());
            let expected = match action {
                Action::Kill => [true, true, true, false],
                Action::Pause => [true, true, false, false],
                Action::Resume => [false, false, true, false],
                Action::Start => [false, false, false, true],
            };
            assert_eq!(possible, expected, "{action:?}");
        }
    }

    #[test]
    fn the_table_says_how_a_dead_server_ended() {
        let info = |state, pid, ended: Option<&str>| ServerInfo {
            name: "meta-2".into(),
            server: ServerId(2),
            address: "127.0.0.1:7".into(),
            pid,
            state,
            ended: ended.map(str::to_owned),
            log: None,
            log_from: 0,
        };
        let servers = [
            info(State::Running, Some(12), None),
            info(State::Dead, None, Some("exit status: 1")),
        ];
        let text = text(&servers);
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].contains("12  running"), "{text}");
        assert!(lines[2].contains("-  dead (exit status: 1)"), "{text}");
    }
}
