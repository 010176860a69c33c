//! Records the addresses of the gateways of a running development cluster, for `--detach`.

use super::directory::DevDir;
use anyhow::{Context as _, Result, bail};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;

/// A gateway that `quarry dev` can run.
#[derive(Clone, Copy, Debug)]
pub enum Gateway {
    Hdfs,
    S3,
}

impl Gateway {
    fn name(self) -> &'static str {
        match self {
            Gateway::Hdfs => "HDFS",
            Gateway::S3 => "S3",
        }
    }

    fn address_file(self, dev_dir: &DevDir) -> PathBuf {
        match self {
            Gateway::Hdfs => dev_dir.hdfs_address(),
            Gateway::S3 => dev_dir.s3_address(),
        }
    }

    /// Records the address of this run's gateway, or that there is none.
    ///
    /// # Errors
    /// The state directory cannot be written.
    pub fn record_address(self, dev_dir: &DevDir, address: Option<SocketAddr>) -> Result<()> {
        let path = self.address_file(dev_dir);
        let done = match address {
            Some(address) => std::fs::write(&path, format!("{address}\n")),
            None => match std::fs::remove_file(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                removed => removed,
            },
        };
        done.with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns the gateway's address in a cluster that is running and ready.
    pub fn recorded_address(self, dev_dir: &DevDir) -> Option<SocketAddr> {
        let text = std::fs::read_to_string(self.address_file(dev_dir)).ok()?;
        text.trim().parse().ok()
    }

    /// Checks that a running cluster has the gateway that the command line asks for.
    ///
    /// # Errors
    /// It has none, or one on another port.
    pub fn check_running(
        self,
        dev_dir: &DevDir,
        asked: Option<SocketAddr>,
        running: Option<SocketAddr>,
    ) -> Result<()> {
        let name = self.name();
        let how = match (asked, running) {
            (None, _) => return Ok(()),
            (Some(asked), Some(running)) if asked.port() == 0 || asked == running => return Ok(()),
            (Some(_), Some(running)) => {
                format!("with an {name} gateway on port {}", running.port())
            }
            (Some(_), None) => format!("without an {name} gateway"),
        };
        bail!(
            "the cluster in {} is already running {how}: stop it first with 'quarry dev stop{}'",
            dev_dir.dir().display(),
            dev_dir.dir_flag()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_cluster_must_have_the_gateway_that_is_asked_for() {
        let dev_dir = DevDir::new("/d".into());
        let address = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        let fits = |asked: Option<u16>, running: Option<u16>| {
            let checked =
                Gateway::Hdfs.check_running(&dev_dir, asked.map(address), running.map(address));
            checked.is_ok()
        };
        assert!(fits(None, None) && fits(None, Some(8020)));
        assert!(fits(Some(8020), Some(8020)) && fits(Some(0), Some(8020)));
        assert!(!fits(Some(9000), Some(8020)));
        assert!(!fits(Some(8020), None) && !fits(Some(0), None));
    }
}
