//! Storage backends for a repository: a local directory, an object store, or another cluster.
//!
//! A store must give three guarantees: an object appears atomically; a stored object is durable and visible to all
//! clients; and of two concurrent creates of one name, one fails. It needs no locks: `repository/gc/` explains why.

#[cfg(feature = "cloud")]
pub mod cloud;
pub mod cluster;
pub mod directory;
#[cfg(test)]
pub mod memory;
#[cfg(any(feature = "cloud", test))]
mod outage;
mod sharing;

use bytes::Bytes;
use quarry_common::error::Result;
use quarry_common::time::Nanos;
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;

/// The future that a store operation returns.
pub type Pending<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The object's name in its folder.
    pub name: String,
    /// The object's length.
    pub len: u64,
    /// When it was stored, by the clock of the store.
    pub modified: Nanos,
}

/// A store. Names are `FOLDER/NAME` or `NAME`, of letters, digits, dots and dashes. Errors name the object.
pub trait Store: Send + Sync + 'static {
    /// Stores an object, replacing any object of that name.
    fn put<'a>(&'a self, name: &'a str, pieces: Vec<Bytes>) -> Pending<'a, ()>;

    /// Stores a new object. Fails with `Exists` if the name is taken.
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> Pending<'a, ()>;

    /// Reads an object, or the part of `range` that lies within it. Fails with `NotFound` if it does not exist.
    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> Pending<'a, Bytes>;

    /// Lists the objects in a folder, in no particular order. A missing folder is empty.
    fn list<'a>(&'a self, folder: &'a str) -> Pending<'a, Vec<Object>>;

    /// Removes an object. Succeeds if it does not exist. Fails with `Locked` if the store retains it.
    fn remove<'a>(&'a self, name: &'a str) -> Pending<'a, ()>;

    /// Whether the store may move objects to an archive class, where reading them fails with `NotYet`.
    fn can_archive(&self) -> bool {
        false
    }
}
