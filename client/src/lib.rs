//! The client library of Quarry: sessions, the namespace, files, readers, writers, trees.
//!
//! A [`Client`] is made from a [`ClientFile`]. Everything rides out outages of seconds: a request
//! without an answer is sent again (mutations exactly once), a chunk whose members fail goes on
//! in another one, a replica that is wrong or late is read from elsewhere.

mod client;
mod config;
mod context;
mod data;
mod file;
mod meta;
mod snapshots;
pub mod transport;
mod tree;

pub use client::dir::Dir;
pub use client::escape::escaped;
pub use client::locate::{Located, Place, ReplicaAt};
pub use client::publish::{PublishOptions, worth_repeating};
pub use client::undelete::Undeleted;
pub use client::usage::Usage;
pub use client::{Client, Options};
pub use config::client_file::{CLUSTER_VARIABLE, ClientFile, MetaAddress};
pub use data::budget::Reading;
pub use file::progress::Progress;
pub use file::{File, OpenOptions, Piece, Reader, Sequence, SharedFile, Source};
pub use meta::atime::ReadTimes;
pub use meta::cache::{Doing, Known, Names, OwnChange, Point, Watcher};
pub use meta::quorum_probe::{Asked, RollCall, Says};
pub use snapshots::{Change, Difference, FOLDER as SNAPSHOT_FOLDER, Replaced, SnapshotWanted};
pub use tree::{
    Keep, Told, Transfer, TreeOptions, TreeReport, copy_file, copy_tree, get_file, get_tree, local,
    put_file, put_tree,
};
