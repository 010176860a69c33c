//! The client library of the Quarry distributed file system.
//!
//! Connect a [`Client`] with a [`ClientFile`], which holds a cluster's addresses and a user's identity. The library runs on
//! Tokio. Paths are absolute byte strings, and errors carry a [`Code`](quarry_common::error::Code) for programs and a
//! message for people.
//!
//! ```no_run
//! use quarry_client::{Client, ClientFile, PublishOptions};
//!
//! async fn example() -> quarry_common::Result<()> {
//!     let (_path, file) = ClientFile::find(None)?;
//!     let client = Client::connect(file).await?;
//!
//!     let options = PublishOptions::default();
//!     client.publish(b"/hello.txt", &b"hello\n"[..], options).await?;
//!
//!     let mut contents = Vec::new();
//!     client.read_to(b"/hello.txt", &mut contents, None, None).await?;
//!     assert_eq!(contents, b"hello\n");
//!
//!     client.close().await
//! }
//! ```
//!
//! # Where to start
//!
//! | Task | API |
//! | --- | --- |
//! | Upload a file atomically, or download one | [`Client::publish`], [`Client::read_to`] |
//! | Read, write and append at any offset | [`Client::open`], [`File`] |
//! | Work with names and attributes | [`Client::stat`], [`Client::open_dir`], [`Client::mkdir`], [`Client::rename`] |
//! | Copy directory trees | [`put_tree`], [`get_tree`], [`copy_tree`] |
//! | Synchronize, compare or walk trees | [`sync()`], [`check`], [`Walk`] |
//! | Spread a tree over metadata shards | [`Client::mkdir_in_shard`], [`Client::set_placement`] |
//! | Coordinate with other clients | [`Client::transaction`], [`Client::counter_add`], [`Client::lock`] |
//! | Use snapshots and undelete | [`Client::take_snapshot`], [`Client::at`], [`Client::restore`], [`Client::undelete`] |
//! | Follow the changes below a directory | [`Client::watch_changes`] |
//! | Build a mount or a gateway | [`Client::lookup`], [`Client::open_shared`], [`Client::act_as`], [`InvalidationHandler`] |
//! | Administer a cluster | [`Client::status`], [`Client::add_user`], [`QuorumProbe`] |
//!
//! # Failure handling
//!
//! The client retries through short outages, up to the deadlines in [`Options`]:
//!
//! - An unanswered metadata request is resent to the current leader. Mutations are applied exactly once; if the outcome
//!   cannot be determined, the error is `UnknownOutcome`.
//! - A write whose dataservers fail continues in a new chunk on other disks.
//! - Reads verify checksums, and switch to another replica if one is corrupt, slow or down.
//!
//! # Layers
//!
//! The source is organized in layers, listed here from the top. Each one uses only the layers below it. Apart from
//! [`transport`], the modules are private and their public items are exported from the crate root.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `volume` | [`Volume`]: a file as a block device with one writer |
//! | `watch` | [`ChangeFeed`]: the changes below a directory, as they happen |
//! | `mirror` | Replication of snapshots to another cluster |
//! | `sync` | Comparison and synchronization of two trees |
//! | `snapshots` | Snapshot diff, restore and schedules |
//! | `transaction` | [`Transaction`]: uploading files, and committing them with other changes |
//! | `tree` | Upload, download, copy and removal of directory trees |
//! | `client` | [`Client`]: connecting, the namespace, opening and publishing files, snapshot views, administration |
//! | `file` | Open files: read-ahead, prefetch, write-back and locks |
//! | `context` | The shared connection state, and the identity and view with which requests are sent |
//! | `data` | Chunk IO: write pipelines, hedged reads, the cost of paths and the disk cache |
//! | `meta` | The cluster map, and for each shard leader discovery, retries, the session and the metadata cache |
//! | [`transport`] | The network interface and its QUIC implementation |
//! | `config` | [`ClientFile`] and [`Options`] |

// The body of an `async fn` is compiled in every crate that awaits it, with everything that it awaits in turn. Large
// operations therefore pass through a function that is neither generic nor `async`, and returns a boxed `dyn Future`.
// `#[inline(never)]` keeps that function in this crate. Hits in the memory caches return before they reach one.

/// Compiles the examples of the manual as documentation tests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/connect/library.md")]
struct ManualExamples;

mod client;
mod config;
mod context;
mod data;
mod deprecated;
mod file;
mod meta;
#[doc(hidden)]
pub mod mirror;
mod snapshots;
mod sync;
mod transaction;
pub mod transport;
mod tree;
mod volume;
mod watch;

pub use client::Client;
#[doc(hidden)]
pub use client::admin::clients::{ClientInfo, Eviction};
pub use client::capacity::space::Space;
pub use client::capacity::stored::StoredSize;
pub use client::capacity::usage::Usage;
pub use client::coordination::lock::{LockLease, LockOptions, PathLock};
pub use client::files::locate::{Located, Place, ReplicaAt};
pub use client::files::objects::{ObjectReader, ObjectWriter, StagedObject};
pub use client::files::publish::{PublishOptions, is_upload_retryable};
pub use client::fsck::{
    AffectedFile, BadReplica, CountProblem, FileState, FsckEvent, FsckOptions, FsckReport,
    ProblemKind, UncheckedDisk,
};
pub use client::gateway::{Commit, HostShare, LeasedWriter};
pub use client::namespace::acls::{AclChange, AclEntry, Acls};
pub use client::namespace::dir::Dir;
pub use client::namespace::escape::escaped;
pub use client::namespace::placement::Placement;
pub use client::namespace::walk::{Listing, Step, Walk, WalkDir, WalkEntry};
#[doc(hidden)]
pub use client::snapshots::LocatedSnapshot;
pub use client::snapshots::{FOLDER as SNAPSHOT_FOLDER, SnapshotSelector};
pub use client::undelete::{DeletedEntry, PurgeOptions, UndeleteEvent, UndeleteOptions, Undeleted};
pub use client::writeback::{WritebackCache, WritebackProgress};
#[doc(hidden)]
pub use client::{
    connection::handover::SavedPart,
    writeback::{Author, Journal, JournalEntry},
};
pub use config::client_file::{CLUSTER_VARIABLE, ClientFile, MetaAddress};
pub use config::options::Options;
pub use data::budget::MemoryPermit;
pub use data::disk_cache::DiskCacheStats;
#[doc(hidden)]
pub use data::disk_cache::{CacheSpace, check_disk_cache_size};
pub use deprecated::*;
pub use file::progress::Progress;
pub use file::{File, OpenOptions, Piece, Reader, SequentialReader, SharedFile, Source};
pub use meta::atime::ReadTimes;
pub use meta::cache::{
    BoxFuture, CacheGeneration, InvalidationHandler, MetadataCache, Names, OwnChange,
};
pub use meta::quorum_probe::{Diagnosis, ProbeResult, QuorumProbe, Role};
pub use quarry_common::wire::meta::quota::{LimitChange, Quota, QuotaChange, QuotaStatus};
pub use quarry_common::wire::meta::{FileVersion, Removal};
pub use snapshots::{Change, Difference, Replaced};
pub use sync::{
    CheckEvent, CheckMismatch, CheckOptions, CheckReport, Exclude, Location, SyncAction,
    SyncChange, SyncOptions, SyncReport, check, sync,
};
pub use transaction::{Committed, Transaction, TransactionError, Upload};
#[doc(hidden)]
pub use tree::preserve;
pub use tree::{
    CopyRules, Keep, Transfer, TransferEvent, TreeOptions, TreeReport, copy_file, copy_tree,
    get_file, get_tree, local, move_by_copy, put_file, put_stream, put_tree,
};
pub use volume::{VOLUME_SECTOR_LEN, Volume, VolumeAccess, VolumeExtent};
pub use watch::{Batch, ChangeFeed, Cursor, WatchOptions};
