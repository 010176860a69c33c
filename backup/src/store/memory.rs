//! An in-memory store for tests, with a manual clock, fault injection and reordering of concurrent calls.

use super::{Object, Pending, Store};
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};
use quarry_common::time::Nanos;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// A store in memory.
#[derive(Clone)]
pub struct Memory(Arc<Mutex<State>>);

struct State {
    objects: BTreeMap<String, (Bytes, Nanos)>,
    now: Nanos,
    random: Option<SmallRng>,
    /// Number of calls that succeed before all fail.
    calls_left: Option<u32>,
    /// Capacity in bytes.
    capacity: Option<usize>,
    /// Bytes of an object that cannot be read.
    unreadable: Option<(String, Range<u64>)>,
    /// Only the first read of those bytes fails.
    once: bool,
    /// Calls hang.
    is_silent: bool,
    /// Number of folder listings.
    lists: u32,
}

impl State {
    fn store(&mut self, name: &str, bytes: Bytes) -> Result<()> {
        if let Some(capacity) = self.capacity {
            let others = self.objects.iter().filter(|(other, _)| *other != name);
            let len: usize = others.map(|(_, (bytes, _))| bytes.len()).sum();
            if len + bytes.len() > capacity {
                return Err(Error::new(Code::DiskFull, format!("{name}: no space left")));
            }
        }
        self.objects.insert(name.to_owned(), (bytes, self.now));
        Ok(())
    }
}

impl Memory {
    /// Creates an empty store, whose calls complete in order.
    pub fn empty() -> Memory {
        Memory(Arc::new(Mutex::new(State {
            objects: BTreeMap::new(),
            now: Nanos(1_000_000_000_000_000_000),
            random: None,
            calls_left: None,
            capacity: None,
            unreadable: None,
            once: false,
            is_silent: false,
            lists: 0,
        })))
    }

    /// Reorders the calls of concurrent tasks from now on, as `seed` determines.
    pub fn shuffle(&self, seed: u64) {
        self.0.lock().unwrap().random = Some(SmallRng::seed_from_u64(seed));
    }

    /// Advances the clock.
    pub fn pass(&self, hours: i64) {
        self.0.lock().unwrap().now.0 += hours * 3_600 * 1_000_000_000;
    }

    /// Fails all calls after the next `calls`, as if the store had vanished. `None` ends the outage.
    pub fn fail_after(&self, calls: Option<u32>) {
        self.0.lock().unwrap().calls_left = calls;
    }

    /// Limits the free space to `left` bytes.
    pub fn fill_up(&self, left: usize) {
        let len: usize = self.objects().values().map(Bytes::len).sum();
        self.0.lock().unwrap().capacity = Some(len + left);
    }

    /// Makes a range of an object unreadable. `None` clears the fault.
    pub fn spoil(&self, bytes: Option<(String, Range<u64>)>) {
        let mut state = self.0.lock().unwrap();
        (state.unreadable, state.once) = (bytes, false);
    }

    /// Fails the first read of a range of an object.
    pub fn spoil_once(&self, name: &str, bytes: Range<u64>) {
        let mut state = self.0.lock().unwrap();
        (state.unreadable, state.once) = (Some((name.to_owned(), bytes)), true);
    }

    /// Makes all further calls hang.
    pub fn fall_silent(&self) {
        self.0.lock().unwrap().is_silent = true;
    }

    /// The number of folder listings since the last call of this method.
    pub fn lists(&self) -> u32 {
        std::mem::take(&mut self.0.lock().unwrap().lists)
    }

    /// The names and contents of all objects.
    pub fn objects(&self) -> BTreeMap<String, Bytes> {
        let state = self.0.lock().unwrap();
        let objects = state.objects.iter();
        objects
            .map(|(name, (bytes, _))| (name.clone(), bytes.clone()))
            .collect()
    }

    /// Corrupts an object, bypassing the store's interface.
    pub fn damage(&self, name: &str, damage: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.0.lock().unwrap();
        let (bytes, _) = state.objects.get_mut(name).unwrap();
        let mut changed = bytes.to_vec();
        damage(&mut changed);
        *bytes = changed.into();
    }

    /// Removes an object, bypassing the store's interface.
    pub fn remove_behind(&self, name: &str) {
        self.0.lock().unwrap().objects.remove(name).unwrap();
    }

    fn is_silent(&self) -> bool {
        self.0.lock().unwrap().is_silent
    }

    fn call<'a, T: Send + 'a>(
        &'a self,
        work: impl FnOnce(&mut State) -> Result<T> + Send + 'a,
    ) -> Pending<'a, T> {
        Box::pin(async move {
            let turns = {
                let mut state = self.0.lock().unwrap();
                let random = state.random.as_mut();
                random.map_or(0, |random| random.random_range(0..20))
            };
            for _ in 0..turns {
                tokio::task::yield_now().await;
            }
            if self.is_silent() {
                std::future::pending::<()>().await;
            }
            let mut state = self.0.lock().unwrap();
            match &mut state.calls_left {
                Some(0) => return Err(Error::new(Code::Unreachable, "the store is gone")),
                Some(left) => *left -= 1,
                None => {}
            }
            work(&mut state)
        })
    }
}

impl Store for Memory {
    fn put<'a>(&'a self, name: &'a str, pieces: Vec<Bytes>) -> Pending<'a, ()> {
        self.call(move |state| state.store(name, pieces.concat().into()))
    }

    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> Pending<'a, ()> {
        self.call(move |state| {
            if state.objects.contains_key(name) {
                return Err(Error::new(Code::Exists, format!("{name}: exists")));
            }
            state.store(name, bytes)
        })
    }

    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> Pending<'a, Bytes> {
        self.call(move |state| {
            let found = state.objects.get(name);
            let (bytes, _) =
                found.ok_or_else(|| Error::new(Code::NotFound, format!("{name}: not there")))?;
            let len = bytes.len() as u64;
            let range = range.unwrap_or(0..len);
            let range = range.start.min(len)..range.end.min(len);
            if let Some((spoiled, bad)) = &state.unreadable
                && spoiled == name
                && bad.start < range.end
                && range.start < bad.end
            {
                if state.once {
                    state.unreadable = None;
                }
                return Err(Error::new(Code::Io, format!("cannot read {name}")));
            }
            Ok(bytes.slice(range.start as usize..range.end as usize))
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> Pending<'a, Vec<Object>> {
        self.call(move |state| {
            state.lists += 1;
            let objects = state
                .objects
                .iter()
                .filter_map(|(name, (bytes, modified))| {
                    let name = name.strip_prefix(folder)?.strip_prefix('/')?;
                    Some(Object {
                        name: name.to_owned(),
                        len: bytes.len() as u64,
                        modified: *modified,
                    })
                });
            Ok(objects.collect())
        })
    }

    fn remove<'a>(&'a self, name: &'a str) -> Pending<'a, ()> {
        self.call(move |state| {
            state.objects.remove(name);
            Ok(())
        })
    }
}
