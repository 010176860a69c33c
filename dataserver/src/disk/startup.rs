//! Formats and opens a data directory.

use super::damage::missing::Missing;
use super::damage::quarantine::Quarantine;
use super::damage::unverified::Unverified;
use super::directory::data_file::{self, Buffers};
use super::directory::health::Health;
use super::directory::identity::{self, DiskIdentity, DiskPaths, State};
use super::directory::space::{INDEX_FREE_LEN, Space};
use super::directory::volume::Volume;
use super::reclaim::ballast;
use super::reclaim::trash::Trash;
use super::recovery::{Recovered, Recovery};
use super::shared::Shared;
use super::writes::bulk::BulkWrites;
use super::writes::open_chunks::OpenChunks;
use super::writes::segment::{self, SegmentWriter};
use super::{Disk, DiskInner, DiskOptions, OPEN_CHUNKS_MAX, SMALL_PERMITS_LEN};
use quarry_common::ids::{ClusterId, OpenNumber};
use quarry_common::{Code, Error, Result};
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use tokio::sync::{Semaphore, mpsc};

impl Disk {
    /// Returns the state of the directory `path`, without changing it.
    ///
    /// Errors: `NotDirectory` for a file, `AccessDenied`, `TooNew` for a newer format (with both numbers),
    /// `ChecksumMismatch` for a damaged identity file; each text names the remedy.
    pub fn inspect(path: &Path) -> Result<State> {
        identity::inspect(path)
    }

    /// Durably formats the empty or missing directory `path` as the disk `identity`. Blocks.
    ///
    /// Errors: `NotEmpty`, those of [`Disk::inspect`], IO errors.
    pub fn format(path: &Path, identity: DiskIdentity) -> Result<()> {
        identity::format(path, identity)
    }

    /// Opens the disk at `path`, which must belong to `cluster`, and runs crash recovery. Blocks while it lists the
    /// chunk files and reads the data that is not indexed.
    ///
    /// Errors: `NotFound` if the path holds no disk, `Configuration` for another cluster's disk, `Busy` for one in
    /// use, `TooNew`, `AccessDenied`, `ReadOnly`, IO errors; each text names the remedy.
    pub fn open(path: &Path, cluster: ClusterId, options: DiskOptions) -> Result<Disk> {
        let identity = identity::expect(path, cluster)?;
        let root_id = identity::directory_id(path)?;
        let lock = identity::lock(path)?;
        let paths = DiskPaths::of(path);
        // Free space first, because opening the index writes to the disk.
        let space = Space::of(path)?;
        if space.free < INDEX_FREE_LEN {
            ballast::make_index_space(path, space, &Trash::open(&paths.trash, OpenNumber(0))?)?;
        }
        // 0 is reserved for a disk that was never opened.
        let opens = identity::start(path, OpenNumber(rand::random::<u64>().max(1)))?;
        let direct_io = options.direct_io && data_file::takes_direct_io(path)?;
        if options.direct_io && !direct_io {
            tracing::warn!(
                "the file system of {} does not support direct IO: writes go through the page cache",
                path.display()
            );
        }
        let buffers = Buffers::default();
        let health = Arc::new(Health::default());
        let quarantine = Quarantine::open(&paths.quarantine)?;
        let trash = Trash::open(&paths.trash, opens.current)?;
        let unverified = Unverified::default();
        let Recovered {
            index,
            next_segment,
            report,
            missing,
        } = Recovery {
            paths: &paths,
            identity,
            direct_io,
            buffers: &buffers,
            health: &health,
            quarantine: &quarantine,
            trash: &trash,
            unverified: &unverified,
        }
        .run()?;
        index.begin_use(Arc::clone(&health));
        let shared = Arc::new(Shared {
            identity,
            opens,
            paths,
            root_id,
            direct_io,
            free_percent: options.free_percent,
            health,
            index,
            open_chunks: Arc::new(OpenChunks::default()),
            quarantine,
            missing: Missing::new(missing),
            trash,
            buffers,
            bulk: Arc::new(BulkWrites::open(cluster, root_id.0)),
            stopping: AtomicBool::new(false),
            active: Mutex::default(),
            retired: Default::default(),
            preallocated: Default::default(),
            io_count: Default::default(),
            lock_file: lock,
        });
        let (small_writes, queue) = mpsc::channel(segment::QUEUE_LEN);
        let writer = SegmentWriter::new(Arc::clone(&shared), next_segment);
        let thread = std::thread::Builder::new()
            .name("segment-writer".into())
            .spawn(move || writer.run(queue))
            .map_err(|error| {
                Error::new(Code::Overloaded, format!("cannot start a thread: {error}"))
            })?;
        Ok(Disk(Arc::new(DiskInner {
            shared,
            read_buffers: Arc::default(),
            report,
            unverified,
            small_writes: Mutex::new(Some(small_writes)),
            small_permits: Semaphore::new(SMALL_PERMITS_LEN),
            large_writes: Arc::new(Semaphore::new(OPEN_CHUNKS_MAX)),
            segment_writer: Mutex::new(Some(thread)),
            reserved: Arc::default(),
            stuck: Mutex::default(),
            volume: Mutex::new(Volume::of(path)),
        })))
    }
}
