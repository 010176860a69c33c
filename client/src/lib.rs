//! The client library of Quarry: sessions, the namespace, files, readers, writers, trees.
//!
//! A [`Client`] is made from a [`ClientFile`]. Everything rides out outages of seconds: a request
//! without an answer is sent again (mutations exactly once), a chunk whose members fail goes on
//! in another one, a replica that is wrong or late is read from elsewhere.

mod client;
mod config;
mod context;
mod data;
mod deprecated;
mod file;
mod meta;
mod snapshots;
pub mod transport;
mod tree;

pub use client::Client;
pub use client::dir::Dir;
pub use client::escape::escaped;
pub use client::locate::{Located, Place, ReplicaAt};
pub use client::publish::{PublishOptions, is_upload_retryable};
pub use client::snapshots::{FOLDER as SNAPSHOT_FOLDER, SnapshotSelector};
pub use client::undelete::Undeleted;
pub use client::usage::Usage;
pub use config::client_file::{CLUSTER_VARIABLE, ClientFile, MetaAddress};
pub use config::options::Options;
pub use data::budget::MemoryPermit;
pub use deprecated::*;
pub use file::progress::Progress;
pub use file::{File, OpenOptions, Piece, Reader, SequentialReader, SharedFile, Source};
pub use meta::atime::ReadTimes;
pub use meta::cache::{
    BoxFuture, CacheGeneration, InvalidationHandler, MetadataCache, Names, OwnChange,
};
pub use meta::quorum_probe::{ProbeResult, QuorumProbe, Role};
pub use snapshots::{Change, Difference, Replaced};
pub use tree::{
    Keep, Transfer, TransferEvent, TreeOptions, TreeReport, copy_file, copy_tree, get_file,
    get_tree, local, put_file, put_tree,
};
