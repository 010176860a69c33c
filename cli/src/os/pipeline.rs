//! Blocking readers for the two ways in which a command treats a signal to its pipeline.

use super::stdin::is_standard_input;
use crate::context::signals;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags};
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// Bounds on the wait for a signal after the end of a pipe, because systemd and kill(1) signal one process after the
/// other. The wait is as long as the input took, so that short commands stay fast.
const SIGNAL_WAIT_MIN: Duration = Duration::from_millis(10);
const SIGNAL_WAIT_MAX: Duration = Duration::from_millis(250);

/// How long a writer that was stopped too may take to write its last lines.
const DRAIN_FOR: Duration = Duration::from_secs(1);

/// How often a reader without input checks for a signal.
const CHECK_EVERY: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 200_000_000,
};

fn open(path: &Path, flags: OFlags) -> io::Result<File> {
    Ok(File::from(if is_standard_input(path) {
        io::stdin().as_fd().try_clone_to_owned()?
    } else {
        rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::empty())?
    }))
}

/// Whether another process writes this input.
fn has_writer(file: &File) -> io::Result<bool> {
    let kind = file.metadata()?.file_type();
    Ok(kind.is_fifo() || kind.is_socket() || file.is_terminal())
}

/// An input that is of use only if it is complete. It never ends once the pipeline has been stopped.
///
/// Read it before the command handles signals, or on its own thread in a command that blocks them.
pub struct Whole {
    file: File,
    opened: Instant,
}

impl Whole {
    /// Opens a file, a pipe or standard input. Waits for a named pipe to have a writer.
    pub fn open(path: &Path) -> io::Result<Whole> {
        let opened = Instant::now();
        Ok(Whole {
            file: open(path, OFlags::RDONLY)?,
            opened,
        })
    }
}

impl Read for Whole {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.file.read(buffer)?;
        // A terminal that has hung up no longer identifies itself as one.
        if len == 0 && !self.file.metadata()?.is_file() {
            std::thread::sleep(
                self.opened
                    .elapsed()
                    .clamp(SIGNAL_WAIT_MIN, SIGNAL_WAIT_MAX),
            );
            signals::wait_for_group_delivery();
            // The main thread ends the process.
            while signals::is_pending() {
                std::thread::park();
            }
        }
        Ok(len)
    }
}

/// An input of which every byte is of use. After a signal, it ends with what its writer has written by then.
pub struct UntilStopped {
    file: File,
    has_writer: bool,
    stopped: Option<Instant>,
    /// The bytes that remain to be read once the writer's time is over.
    left: Option<u64>,
}

impl UntilStopped {
    /// Opens a file, a pipe or standard input.
    pub fn open(path: &Path) -> io::Result<UntilStopped> {
        let file = open(path, OFlags::RDONLY | OFlags::NONBLOCK)?;
        Ok(UntilStopped {
            has_writer: has_writer(&file)?,
            file,
            stopped: None,
            left: None,
        })
    }
}

impl Read for UntilStopped {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if let Some(left) = &mut self.left {
                let len = (&self.file).take(*left).read(buffer)?;
                *left -= len as u64;
                return Ok(len);
            }
            if signals::is_pending() {
                if !self.has_writer {
                    return Ok(0);
                }
                if self.stopped.get_or_insert_with(Instant::now).elapsed() >= DRAIN_FOR {
                    self.left = Some(rustix::io::ioctl_fionread(&self.file).unwrap_or(0));
                    continue;
                }
            }
            if poll(
                &mut [PollFd::new(&self.file, PollFlags::IN)],
                Some(&CHECK_EVERY),
            )? > 0
            {
                match self.file.read(buffer) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    read => return read,
                }
            }
        }
    }
}
