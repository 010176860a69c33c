//! A backup target in memory that can vanish or hang, and counts requests as an object store would.

use crate::world::lock;
use bytes::Bytes;
use quarry_backup::store::{Object, Pending, Store};
use quarry_common::time::Nanos;
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The names in one page of a listing.
const PAGE_LEN: usize = 1_000;

type Objects = BTreeMap<String, (Bytes, Nanos)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    Gone,
    Hung,
}

#[derive(Default)]
pub struct Target {
    pub outage: Mutex<Option<Outage>>,
    pub objects: Mutex<Objects>,
    pub requests: AtomicUsize,
}

impl Target {
    fn call<'a, T>(
        &'a self,
        work: impl FnOnce(&mut Objects) -> Result<T> + Send + 'a,
    ) -> Pending<'a, T> {
        Box::pin(async move {
            self.requests.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(1)).await;
            while *lock(&self.outage) == Some(Outage::Hung) {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            match *lock(&self.outage) {
                Some(_) => Err(Error::new(Code::Unreachable, "the target is gone")),
                None => work(&mut lock(&self.objects)),
            }
        })
    }
}

impl Store for Target {
    fn put<'a>(&'a self, name: &'a str, pieces: Vec<Bytes>) -> Pending<'a, ()> {
        self.call(move |objects| {
            objects.insert(name.into(), (pieces.concat().into(), Nanos::now()));
            Ok(())
        })
    }

    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> Pending<'a, ()> {
        self.call(move |objects| {
            if objects.contains_key(name) {
                return Err(Error::new(Code::Exists, name));
            }
            objects.insert(name.into(), (bytes, Nanos::now()));
            Ok(())
        })
    }

    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> Pending<'a, Bytes> {
        self.call(move |objects| {
            let (bytes, _) = objects
                .get(name)
                .ok_or_else(|| Error::new(Code::NotFound, name))?;
            let range = range.unwrap_or(0..u64::MAX);
            Ok(bytes
                .slice(bytes.len().min(range.start as usize)..bytes.len().min(range.end as usize)))
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> Pending<'a, Vec<Object>> {
        self.call(move |objects| {
            let listed = objects.iter().filter_map(|(name, (bytes, modified))| {
                let name = name.strip_prefix(folder)?.strip_prefix('/')?.to_owned();
                Some(Object {
                    name,
                    len: bytes.len() as u64,
                    modified: *modified,
                })
            });
            let listed: Vec<Object> = listed.collect();
            let further_pages = listed.len().saturating_sub(1) / PAGE_LEN;
            self.requests.fetch_add(further_pages, Ordering::Relaxed);
            Ok(listed)
        })
    }

    fn remove<'a>(&'a self, name: &'a str) -> Pending<'a, ()> {
        self.call(move |objects| {
            objects.remove(name);
            Ok(())
        })
    }

    fn can_archive(&self) -> bool {
        true
    }
}
