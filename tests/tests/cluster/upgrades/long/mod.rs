//! Tests that run an earlier release next to this one.

mod clients;
mod erasure;
mod refusals;
mod rolling;
mod split;
mod stored;

use super::contents::Contents;
use anyhow::Result;
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::{Net, Processes};
use quarry_tests::releases::Release;
use std::path::PathBuf;

const SERVERS: [&str; 3] = ["metaserver-1", "dataserver-1", "dataserver-2"];

/// A small cluster that a release has created and runs.
struct Released {
    release: Release,
    cluster: Processes<'static>,
    servers: Vec<String>,
    disk: LoopDisk,
    _scratch: tempfile::TempDir,
}

impl Released {
    /// Starts the [`SERVERS`].
    fn start(release: Release) -> Result<Released> {
        Released::start_with(release, SERVERS.len() - 1)
    }

    fn start_with(release: Release, dataservers: usize) -> Result<Released> {
        let mut servers = vec![SERVERS[0].to_owned()];
        servers.extend((1..=dataservers).map(|number| format!("dataserver-{number}")));
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "disk", 16 << 30)?;
        let addresses = Processes::free_addresses(servers.len())?;
        let mut cluster = Processes::open(&disk.path().join("cluster"), Net::Here);
        cluster.keep_logs();
        cluster.set_program(release.binary()?);
        cluster.create(&addresses[..1], &addresses[1..], &[])?;
        cluster.start_several(&servers)?;
        Ok(Released {
            release,
            cluster,
            servers,
            disk,
            _scratch: scratch,
        })
    }

    /// A client that runs `program`.
    fn client(&self, program: PathBuf) -> Contents {
        Contents::new(program, self.disk.path())
    }

    /// Stops all servers, and starts them with `program`.
    fn restart_with(&mut self, program: PathBuf) -> Result<()> {
        for server in self.cluster.running() {
            self.cluster.stop(&server)?;
        }
        self.cluster.set_program(program);
        self.cluster.start_several(&self.servers)
    }
}
