//! Options of a connection: timeouts, memory limit, pool and caching.

use quarry_common::computer::Computer;
use quarry_common::ids::PoolId;
use std::path::PathBuf;
use std::time::Duration;

/// Options for [`Client::connect_with`](crate::Client::connect_with).
#[derive(Clone, Debug)]
pub struct Options {
    /// How long a metadata request is retried before it fails. Default: 60 s.
    pub meta_deadline: Duration,
    /// How long a data transfer may make no progress before it fails. Default: 300 s.
    pub data_deadline: Duration,
    /// The pool for new chunks. Default: the cluster's first pool.
    pub pool: Option<PoolId>,
    /// The failure domain of this machine. Reads prefer replicas in it. Default: the host name.
    pub host: Option<String>,
    /// Memory limit in bytes for uncommitted writes and reads in progress. At the limit, writers and readers wait.
    /// Default: 256 MiB, or an eighth of the memory of the machine or cgroup if that is less. Up to 2 GiB on a large
    /// machine.
    pub memory_max: u64,
    /// Whether to read chunks of dataservers on this host directly from their files, bypassing the network. Checksums
    /// are verified either way; turn this off to measure the network. Default: on.
    pub same_host_reads: bool,
    /// Whether reading a whole file, or opening a [`File`](crate::File) for reading, updates its access time as on a
    /// local file system. Default: on.
    pub access_times: bool,
    /// A local directory in which to cache chunks that were read, and the cache's size limit in bytes. Default: no
    /// cache.
    pub disk_cache: Option<(PathBuf, u64)>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            meta_deadline: Duration::from_secs(60),
            data_deadline: Duration::from_secs(300),
            pool: None,
            host: None,
            memory_max: Computer::current().buffers(256 << 20, 8),
            disk_cache: None,
            same_host_reads: true,
            access_times: true,
        }
    }
}
