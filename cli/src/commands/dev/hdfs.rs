//! `quarry dev --hdfs`: an HDFS gateway inside the process that runs a development cluster.

#[cfg(feature = "hdfs")]
mod gateway;

#[cfg(feature = "hdfs")]
pub use gateway::start;

use super::directory::DevDir;
use anyhow::{Context as _, Result, bail};
use std::io::ErrorKind;
use std::net::SocketAddr;

/// Fails, because this build has no gateway.
#[cfg(not(feature = "hdfs"))]
pub async fn start(
    _: quarry_client::ClientFile,
    _: SocketAddr,
) -> Result<(SocketAddr, crate::server::Stopped)> {
    bail!("--hdfs needs a quarry that was built with the Cargo feature 'hdfs'")
}

/// Records the address of this run's gateway for `--detach`, or that there is none.
///
/// # Errors
/// The state directory cannot be written.
pub fn record_address(dev_dir: &DevDir, address: Option<SocketAddr>) -> Result<()> {
    let path = dev_dir.hdfs_address();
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
pub fn recorded_address(dev_dir: &DevDir) -> Option<SocketAddr> {
    let text = std::fs::read_to_string(dev_dir.hdfs_address()).ok()?;
    text.trim().parse().ok()
}

/// Checks that a running cluster has the gateway that the command line asks for.
///
/// # Errors
/// It has none, or one on another port.
pub fn check_running(
    dev_dir: &DevDir,
    asked: Option<SocketAddr>,
    running: Option<SocketAddr>,
) -> Result<()> {
    let how = match (asked, running) {
        (None, _) => return Ok(()),
        (Some(asked), Some(running)) if asked.port() == 0 || asked == running => return Ok(()),
        (Some(_), Some(running)) => format!("with an HDFS gateway on port {}", running.port()),
        (Some(_), None) => "without an HDFS gateway".to_owned(),
    };
    bail!(
        "the cluster in {} is already running {how}: stop it first with 'quarry dev stop{}'",
        dev_dir.dir().display(),
        dev_dir.dir_flag()
    )
}

/// The lines of the ready message that say how to use the gateway.
pub fn announcement(address: SocketAddr) -> String {
    format!(
        "  HDFS         fs.defaultFS=hdfs://{address} (open to every user of this machine)\n               \
         hdfs dfs -fs hdfs://{address} -ls /\n               \
         spark-submit --conf spark.hadoop.fs.defaultFS=hdfs://{address} JOB\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_cluster_must_have_the_gateway_that_is_asked_for() {
        let dev_dir = DevDir::new("/d".into());
        let address = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        let fits = |asked: Option<u16>, running: Option<u16>| {
            check_running(&dev_dir, asked.map(address), running.map(address)).is_ok()
        };
        assert!(fits(None, None) && fits(None, Some(8020)));
        assert!(fits(Some(8020), Some(8020)) && fits(Some(0), Some(8020)));
        assert!(!fits(Some(9000), Some(8020)));
        assert!(!fits(Some(8020), None) && !fits(Some(0), None));
    }
}
