//! Runs a command in a background process, which reports its readiness to the parent on standard
//! output.

use crate::error::Reported;
use anyhow::{Context as _, Result, bail};
use std::fs::File;
use std::io::{BufRead, BufReader, PipeReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};

/// The line that the background process prints when it is ready.
const READY: &str = "ready";

/// The syslog socket.
const SYSTEM_LOG: &str = "/dev/log";

/// Facility daemon (3) and severity notice (5), as defined in RFC 5424.
const PRIORITY: u32 = 3 * 8 + 5;

/// Returns a command that runs this executable again.
///
/// # Errors
/// The executable's path is unavailable.
pub fn current_exe_command() -> Result<Command> {
    let program = std::env::current_exe().context("cannot locate the quarry executable")?;
    Ok(Command::new(program))
}

/// Spawns a process and waits until it is ready. Until then it shares our standard error.
///
/// # Errors
/// [`Reported`] if it exits with an error instead.
pub fn start(command: &mut Command) -> Result<()> {
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start the background process")?;
    let output = child
        .stdout
        .take()
        .context("the background process has no output pipe")?;
    let mut line = String::new();
    BufReader::new(output).read_line(&mut line)?;
    if line.trim_end() == READY {
        return Ok(());
    }
    match child.wait()? {
        status if status.code().is_some_and(|code| code != 0) => Err(Reported.into()),
        status => bail!("the background process exited before it was ready: {status}"),
    }
}

/// The destination of standard error after detaching.
pub struct Log(OwnedFd);

impl Log {
    /// Makes this the process's standard error.
    ///
    /// # Errors
    /// The system call fails.
    pub fn capture_stderr(self) -> Result<()> {
        Ok(rustix::stdio::dup2_stderr(&self.0)?)
    }

    /// Opens a file for appending, or the system log if `file` is `None`.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn open(file: Option<&Path>) -> Result<Log> {
        if let Some(path) = file {
            let opened = File::options().create(true).append(true).open(path);
            let opened =
                opened.with_context(|| format!("cannot open log file {}", path.display()))?;
            return Ok(Log(opened.into()));
        }
        let (lines, log) = std::io::pipe()?;
        std::thread::Builder::new()
            .name("system log".to_owned())
            .spawn(move || forward(lines))?;
        Ok(Log(log.into()))
    }
}

/// Forwards lines to the system log. They are dropped if there is none.
fn forward(lines: PipeReader) {
    let process = std::process::id();
    let socket = UnixDatagram::unbound();
    // Never block on a full log, which may itself be stored on the mount.
    let socket = socket.and_then(|socket| socket.set_nonblocking(true).map(|()| socket));
    for line in BufReader::new(lines).split(b'\n').map_while(Result::ok) {
        let text = String::from_utf8_lossy(&line);
        let said = format!("<{PRIORITY}>quarry[{process}]: {text}");
        if let Ok(socket) = &socket {
            // There is nowhere left to report a failure.
            socket.send_to(said.as_bytes(), SYSTEM_LOG).ok();
        }
    }
}

/// Detaches from the parent's terminal and working directory, and optionally announces readiness.
///
/// # Errors
/// A system call fails.
pub fn detach(log: Log, announces: bool) -> Result<()> {
    rustix::process::setsid().context("cannot detach from the terminal")?;
    std::env::set_current_dir("/")?;
    log.capture_stderr()?;
    let mut out = std::io::stdout().lock();
    if announces {
        writeln!(out, "{READY}")?;
    }
    out.flush()?;
    let nothing = File::options().write(true).open("/dev/null")?;
    Ok(rustix::stdio::dup2_stdout(&nothing)?)
}
