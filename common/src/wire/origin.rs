//! How a process describes itself to the servers that it dials.

use crate::ids::ProcessNumber;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::OnceLock;

/// The limit on the characters of a name, which is that of a Linux host name.
const NAME_CHARS_MAX: usize = 64;

static PROGRAM: OnceLock<String> = OnceLock::new();

/// Names this program in later connections, in place of the name of its executable. Only the first call counts.
pub fn set_program(name: &str) {
    PROGRAM.get_or_init(|| name.to_owned());
}

/// The name of this machine.
#[doc(hidden)]
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into()
}

/// The process behind a connection. Nothing verifies this, so no permission depends on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The number that all connections of one client share.
    pub process: ProcessNumber,
    /// The host name.
    pub machine: String,
    /// The program, without its arguments, which may be secret.
    pub program: String,
    /// The process id.
    pub pid: u32,
}

impl Origin {
    /// Describes this process.
    pub(crate) fn current(process: ProcessNumber) -> Origin {
        let executable = || {
            let path = PathBuf::from(std::env::args_os().next()?);
            Some(path.file_name()?.to_string_lossy().into_owned())
        };
        let origin = Origin {
            process,
            machine: host_name(),
            program: PROGRAM
                .get()
                .cloned()
                .or_else(executable)
                .unwrap_or_default(),
            pid: std::process::id(),
        };
        origin.printable()
    }

    /// Shortens the names and replaces their control characters, because other users' terminals show them.
    pub(crate) fn printable(mut self) -> Origin {
        for name in [&mut self.machine, &mut self.program] {
            let short: String = name.chars().take(NAME_CHARS_MAX).collect();
            *name = short.replace(char::is_control, "?");
        }
        self
    }
}
