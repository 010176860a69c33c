//! Options of a connection: timeouts, memory limit, pool and caching.

use quarry_common::ids::PoolId;
use std::path::PathBuf;
use std::time::Duration;

/// How long to try, and where to write.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long a metadata operation is retried.
    pub meta_deadline: Duration,
    /// How long a transfer may make no progress at all before it fails.
    pub data_deadline: Duration,
    /// The pool of new chunks; the cluster's first if left out.
    pub pool: Option<PoolId>,
    /// The failure domain of this machine: its replicas are read first. The host's name if left out.
    pub host: Option<String>,
    /// Memory for bytes of files that are written and not committed, or being read: with more, writers and readers wait.
    pub memory_max: u64,
    /// Whether chunks of dataservers on this host are read from their files, past the network. The
    /// bytes are checked either way; off is for measuring the network.
    pub same_host_reads: bool,
    /// Whether reading whole files and through [`crate::File`] changes their access times, as on a local disk.
    pub access_times: bool,
    /// A directory in which chunks that were read are kept, and how many bytes of them at most.
    pub disk_cache: Option<(PathBuf, u64)>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            meta_deadline: Duration::from_secs(60),
            data_deadline: Duration::from_secs(300),
            pool: None,
            host: None,
            memory_max: 256 << 20,
            disk_cache: None,
            same_host_reads: true,
            access_times: true,
        }
    }
}
