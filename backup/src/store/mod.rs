//! Storage backends for a repository: a local directory, an object store, or another cluster.
//!
//! A store must give three guarantees: an object appears atomically; a stored object is durable and visible to all
//! clients; and of two concurrent creates of one name, one fails. It needs no locks: `repository/gc.rs` explains why.

#[cfg(feature = "cloud")]
pub mod cloud;
pub mod cluster;
pub mod directory;
#[cfg(test)]
pub mod memory;
#[cfg(any(feature = "cloud", test))]
mod outage;

use bytes::Bytes;
use quarry_common::error::Result;
use quarry_common::time::Nanos;
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;

/// What a call of a store returns.
pub type Pending<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

/// An object as a list shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// Its name in its folder.
    pub name: String,
    /// Its length.
    pub len: u64,
    /// When it was stored, by the clock of the store.
    pub modified: Nanos,
}

/// A store. Names are `FOLDER/NAME` or `NAME`, of letters, digits, dots and dashes. Errors name the object.
pub trait Store: Send + Sync + 'static {
    /// Stores an object, in the place of one that has the name.
    fn put<'a>(&'a self, name: &'a str, pieces: Vec<Bytes>) -> Pending<'a, ()>;

    /// Stores an object of a new name; `Exists` if there is one.
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> Pending<'a, ()>;

    /// Reads an object, or the bytes of a range of it that there are; `NotFound`.
    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> Pending<'a, Bytes>;

    /// All objects of a folder, in any order; none if there is no such folder.
    fn list<'a>(&'a self, folder: &'a str) -> Pending<'a, Vec<Object>>;

    /// Removes an object; one that is not there is fine.
    fn remove<'a>(&'a self, name: &'a str) -> Pending<'a, ()>;
}
