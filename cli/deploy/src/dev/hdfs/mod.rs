//! `quarry dev --hdfs`: an HDFS gateway inside the process that runs a development cluster.

#[cfg(feature = "hdfs")]
mod gateway;

#[cfg(feature = "hdfs")]
pub use gateway::start;

use std::net::SocketAddr;

/// Fails, because this build has no gateway.
#[cfg(not(feature = "hdfs"))]
pub async fn start(
    _: quarry_client::ClientFile,
    _: SocketAddr,
) -> anyhow::Result<(SocketAddr, crate::server::Stopped)> {
    anyhow::bail!("--hdfs needs a quarry that was built with the Cargo feature 'hdfs'")
}

/// The lines of the ready message that say how to use the gateway.
pub fn announcement(address: SocketAddr) -> String {
    format!(
        "  HDFS         fs.defaultFS=hdfs://{address} (open to every user of this machine)\n               \
         hdfs dfs -fs hdfs://{address} -ls /\n               \
         spark-submit --conf spark.hadoop.fs.defaultFS=hdfs://{address} JOB\n"
    )
}
