//! The dashboard of a development cluster. It runs in the process of `quarry dev`, so it outlives killed metaservers.

use super::directory::{DevDir, default_dir};
use super::lock::{Holder, holder};
use anyhow::{Context as _, Result, bail};
use quarry_client::ClientFile;
use quarry_common::identity::Authority;
use quarry_common::ids::ClusterId;
use quarry_dashboard::{Access, Dashboard};
use quarry_monitor::http::Listener;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

/// The port that is tried first, so that a bookmark keeps working.
const USUAL_PORT: u16 = 7480;

/// Where the dashboard listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// Nowhere.
    Off,
    /// On the usual port if that is free, and otherwise on any.
    Default,
    /// On this port, or on any if it is 0.
    Given(u16),
}

impl Port {
    /// The address of a dashboard that is running.
    pub fn url(self) -> Option<String> {
        match self {
            Port::Given(port) => Some(format!("http://{}/", loopback(port))),
            Port::Off | Port::Default => None,
        }
    }

    /// The flags that ask for it.
    pub fn flags(self) -> Vec<String> {
        match self {
            Port::Off => vec!["--no-dashboard".to_owned()],
            Port::Default => Vec::new(),
            Port::Given(port) => vec!["--dashboard".to_owned(), port.to_string()],
        }
    }
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Starts the dashboard for the admin of `file`, and returns the port that it got. Call it after the dataservers have
/// started, or it could take the port of one.
///
/// # Errors
/// A given port is in use.
pub fn start(
    port: Port,
    authority: Authority,
    file: &ClientFile,
    dir: &std::path::Path,
) -> Result<(Option<Dashboard>, Port)> {
    let bind = |port| Listener::bind(loopback(port), "the dashboard");
    let listener = match port {
        Port::Off => return Ok((None, Port::Off)),
        Port::Default => bind(USUAL_PORT).or_else(|_| bind(0))?,
        Port::Given(port) => bind(port)?,
    };
    let port = Port::Given(listener.local_addr().port());
    let metaservers = file.metaservers.iter();
    let metaservers = metaservers.map(|one| (one.id, one.address.clone()));
    let access = Access::Loopback(Box::new(file.identity()?.credential().clone()));
    let dashboard =
        Dashboard::serve_with_events(listener, authority, metaservers.collect(), access, dir)?;
    Ok((Some(dashboard), port))
}

/// Records the port of this run's dashboard for other commands, or that there is none.
///
/// # Errors
/// The state directory cannot be written.
pub fn record_port(dev_dir: &DevDir, port: Port) -> Result<()> {
    let path = dev_dir.dashboard_port();
    let done = match port {
        Port::Given(port) => std::fs::write(&path, format!("{port}\n")),
        Port::Off | Port::Default => match std::fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        },
    };
    done.with_context(|| format!("cannot write {}", path.display()))
}

/// Returns the dashboard's port in a cluster that is running and ready.
pub fn recorded_port(dev_dir: &DevDir) -> Port {
    let text = std::fs::read_to_string(dev_dir.dashboard_port()).unwrap_or_default();
    text.trim().parse().map_or(Port::Off, Port::Given)
}

/// Checks that a running cluster has the dashboard that the command line asks for.
///
/// # Errors
/// It has another one, or none.
pub fn check_running(dev_dir: &DevDir, asked: Port, running: Port) -> Result<()> {
    let fits = match asked {
        Port::Default => true,
        Port::Given(0) => running != Port::Off,
        asked => asked == running,
    };
    if fits {
        return Ok(());
    }
    let how = match running.url() {
        Some(url) => format!("with a dashboard at {url}"),
        None => "without a dashboard".to_owned(),
    };
    bail!(
        "the cluster in {} is already running {how}: stop it first with 'quarry dev stop{}'",
        dev_dir.dir().display(),
        dev_dir.dir_flag()
    )
}

/// Returns the dashboard's URL and user if `cluster` is a running development cluster, either in the directory of its
/// client file or in the default one.
pub fn running_dashboard(client_file: &Path, cluster: ClusterId) -> Option<(String, String)> {
    let beside = client_file.parent().map(Path::to_owned);
    beside
        .into_iter()
        .chain(default_dir().ok())
        .find_map(|dir| {
            let dev_dir = DevDir::new(dir);
            let url = recorded_port(&dev_dir).url()?;
            let topology = dev_dir.topology().ok()??;
            let is_ready = matches!(
                holder(&dev_dir.lock()),
                Ok(Holder::Process { ready: true, .. })
            );
            (is_ready && topology.cluster == cluster.to_string()).then_some((url, topology.admin))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_cluster_must_have_the_dashboard_that_is_asked_for() {
        let fits =
            |asked, running| check_running(&DevDir::new("/d".into()), asked, running).is_ok();
        let running = Port::Given(7480);
        assert!(fits(Port::Default, running) && fits(Port::Default, Port::Off));
        assert!(
            fits(running, running) && fits(Port::Given(0), running) && fits(Port::Off, Port::Off)
        );
        assert!(!fits(Port::Given(1), running) && !fits(Port::Off, running));
        assert!(!fits(Port::Given(0), Port::Off));
    }
}
