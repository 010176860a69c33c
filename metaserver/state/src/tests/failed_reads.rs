//! A failed read is local to one metaserver, so it must stop the entry instead of becoming a reply.

use super::determinism::{Author, empty};
use crate::machine::apply::Machine;
use crate::testing::{World, beginning};
use bytes::Bytes;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Apply, Family, KvRead, Memory, Visit};
use std::ops::Bound;
use std::sync::atomic::{AtomicI64, Ordering};

/// A state of which one read fails.
struct Failing<'a> {
    state: &'a dyn KvRead,
    good_reads: AtomicI64,
}

impl Failing<'_> {
    fn next(&self) -> Result<&dyn KvRead> {
        match self.good_reads.fetch_sub(1, Ordering::Relaxed) {
            0 => Err(Error::new(Code::Io, "an injected failure")),
            _ => Ok(self.state),
        }
    }
}

impl KvRead for Failing<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.next()?.get(family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        self.next()?.scan(family, from, to, visit)
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        self.next()?.last_before(family, low, high)
    }
}

#[test]
fn every_failed_read_stops_its_entry() {
    let mut author = Author::with_snapshots(1);
    let mut world = empty(Memory::new());
    let session = World::in_memory().session;
    world.apply_entry(&author.write(beginning()));
    for number in 0..100 {
        let entry = author.some(session);
        for good_reads in 0.. {
            let state = Failing {
                state: &*world.kv,
                good_reads: AtomicI64::new(good_reads),
            };
            let failure = Machine::new()
                .apply(&state, &entry)
                .err()
                .map(|error| error.code);
            let has_failed = state.good_reads.into_inner() < 0;
            assert_eq!(
                failure,
                has_failed.then_some(Code::Io),
                "entry {number}, read {good_reads}"
            );
            if !has_failed {
                break;
            }
        }
        world.apply_entry(&entry);
    }
}
