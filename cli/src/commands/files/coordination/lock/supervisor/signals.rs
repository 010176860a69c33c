//! Catches the signals that are passed on to a supervised command.
//!
//! Tokio's signal streams do not tell who sent a signal. The terminal sends Ctrl-C to the command as well, and many
//! programs take a second one as an order to quit without cleaning up.

use nix::libc::{self, c_int, c_void, siginfo_t};
use std::io;
use std::os::fd::IntoRawFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicI32, Ordering};
use tokio::io::AsyncReadExt;

const PASSED_ON: [c_int; 6] = [
    libc::SIGHUP,
    libc::SIGINT,
    libc::SIGQUIT,
    libc::SIGTERM,
    libc::SIGUSR1,
    libc::SIGUSR2,
];

/// Marks a signal from the keyboard in the one-byte form.
const KEYBOARD_BIT: u8 = 0x80;

/// The socket to which the handler writes. It is never closed.
static SOCKET: AtomicI32 = AtomicI32::new(-1);

/// A signal that this process has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received {
    /// The signal's number.
    pub number: u8,
    /// Whether the terminal has sent it, to all processes of the group.
    pub is_from_keyboard: bool,
}

impl Received {
    pub(super) fn to_byte(self) -> u8 {
        self.number | if self.is_from_keyboard { KEYBOARD_BIT } else { 0 }
    }

    pub(super) fn from_byte(byte: u8) -> Received {
        Received {
            number: byte & !KEYBOARD_BIT,
            is_from_keyboard: byte & KEYBOARD_BIT != 0,
        }
    }
}

extern "C" fn handle(number: c_int, info: *mut siginfo_t, _: *mut c_void) {
    // SAFETY: with SA_SIGINFO, the kernel passes a valid pointer.
    let is_from_kernel = unsafe { (*info).si_code } == libc::SI_KERNEL;
    let received = Received {
        number: number as u8,
        is_from_keyboard: is_from_kernel && matches!(number, libc::SIGINT | libc::SIGQUIT),
    };
    // SAFETY: the descriptor is set before the handler is installed, and stays open.
    let socket = unsafe { std::os::fd::BorrowedFd::borrow_raw(SOCKET.load(Ordering::Relaxed)) };
    // rustix leaves errno alone. The socket is full only if many signals are pending.
    rustix::io::write(socket, &[received.to_byte()]).ok();
}

/// Installs the handler. A signal that is ignored, as under nohup, stays so for the command unless `always` is set.
fn install(number: c_int, always: bool) -> io::Result<()> {
    // SAFETY: all zeros are a valid `sigaction` with an empty mask, and the handler is async-signal-safe.
    let failed = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(number, std::ptr::null(), &mut action);
        if action.sa_sigaction == libc::SIG_IGN && !always {
            return Ok(());
        }
        action.sa_sigaction = handle as *const () as libc::sighandler_t;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
        libc::sigaction(number, &action, std::ptr::null_mut()) != 0
    };
    if failed { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Returns a non-blocking socket with one byte for each signal from now on.
fn catch() -> io::Result<UnixStream> {
    let (reader, writer) = UnixStream::pair()?;
    reader.set_nonblocking(true)?;
    writer.set_nonblocking(true)?;
    SOCKET.store(writer.into_raw_fd(), Ordering::Relaxed);
    PASSED_ON
        .into_iter()
        .try_for_each(|number| install(number, false))?;
    Ok(reader)
}

/// Like [`catch`], and also for every child that ends.
pub(super) fn catch_with_children() -> io::Result<UnixStream> {
    let reader = catch()?;
    install(libc::SIGCHLD, true)?;
    Ok(reader)
}

/// The signals that this process receives.
pub struct Signals(tokio::net::UnixStream);

impl Signals {
    /// Starts catching signals, for the rest of the process's life.
    ///
    /// # Errors
    /// A socket cannot be created.
    pub fn catch() -> io::Result<Signals> {
        tokio::net::UnixStream::from_std(catch()?).map(Signals)
    }

    /// Waits for the next signal. Cancel-safe.
    ///
    /// # Errors
    /// The socket cannot be read.
    pub async fn next(&mut self) -> io::Result<Received> {
        self.0.read_u8().await.map(Received::from_byte)
    }
}
