//! Announces that a service is ready: on standard output for scripts, and to systemd as in sd_notify(3).

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Once;
use std::time::Duration;

/// How long a service manager that does not read its socket may delay the service.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Completed by the first notification, so that a later status cannot replace "Serving".
static START_UP: Once = Once::new();

/// Notifies systemd, and prints `text`. The service continues even if neither is possible.
pub fn announce(text: &str) {
    START_UP.call_once(|| ());
    notify("READY=1\nSTATUS=Serving");
    let mut out = io::stdout().lock();
    if let Err(error) = out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        tracing::warn!(%error, "ready, but standard output cannot be written");
    }
}

/// Lets systemd start the units that wait for this service, unless [`announce`] has done so already.
pub fn release_dependents() {
    START_UP.call_once(|| notify("READY=1\nSTATUS=Still starting, or waiting for the metaservers"));
}

/// Returns whether a service manager waits for [`announce`].
pub fn is_awaited() -> bool {
    socket_name().is_some()
}

fn socket_name() -> Option<OsString> {
    std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty())
}

fn notify(message: &str) {
    if let Some(name) = socket_name()
        && let Err(error) = send(&name, message)
    {
        tracing::warn!(%error, "cannot notify systemd at NOTIFY_SOCKET={}", name.display());
    }
}

fn send(name: &OsStr, message: &str) -> io::Result<()> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.send_to_addr(message.as_bytes(), &address).map(drop)
}
