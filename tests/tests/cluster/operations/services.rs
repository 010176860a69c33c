//! The readiness notifications that services send to systemd.

use anyhow::{Context, Result, ensure};
use quarry_tests::processes::Processes;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixStream};
use std::process::{Child, Command};
use std::time::Duration;

const SERVING: &str = "READY=1\nSTATUS=Serving";

/// A process, and the socket of its service manager.
struct Service {
    process: Child,
    socket: UnixDatagram,
}

impl Service {
    fn start(mut command: Command, name: &str) -> Result<Service> {
        let socket = match name.strip_prefix('@') {
            Some(name) => UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)?,
            None => UnixDatagram::bind(name)?,
        };
        socket.set_read_timeout(Some(Duration::from_secs(120)))?;
        let process = command.env("NOTIFY_SOCKET", name).spawn()?;
        Ok(Service { process, socket })
    }

    fn message(&self) -> Result<String> {
        let mut bytes = [0; 256];
        let len = self.socket.recv(&mut bytes).context("no notification")?;
        Ok(String::from_utf8_lossy(&bytes[..len]).into_owned())
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

#[test]
fn without_a_quorum_a_server_lets_the_boot_continue_and_a_gateway_waits() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let path = |name: &str| scratch.path().join(name).display().to_string();
    let cluster = Processes::init(
        &scratch.path().join("cluster"),
        &Processes::free_addresses(2)?,
        None,
    )?;
    let nbd = path("nbd.sock");
    let gateway = Service::start(
        cluster.quarry(["gateway", "nbd", "--listen", &nbd]),
        &path("gateway"),
    )?;
    let dataserver = Service::start(cluster.command("dataserver-1"), &path("data"))?;
    let early = dataserver.message()?;
    ensure!(
        early.starts_with("READY=1\n") && early != SERVING,
        "{early}"
    );

    let metaserver = Service::start(
        cluster.command("metaserver-1"),
        &format!("@{}", path("meta")),
    )?;
    ensure!(gateway.message()? == SERVING);
    UnixStream::connect(&nbd).context("the gateway is ready, but does not listen")?;
    ensure!(dataserver.message()? == SERVING);
    ensure!(metaserver.message()?.starts_with("READY=1\n"));
    Ok(())
}
