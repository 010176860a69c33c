//! A leader's memory of the transactions that it coordinates.

use super::participant::{log, unexpected};
use crate::shards::link::Host;
use quarry_common::ids::Version;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::format::reply::Response;
use quarry_metaserver_state::protocol::{Horizon, Protocol, TxnId};
use quarry_metaserver_state::shards::commit::{Command, RESERVED_AT_ONCE};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

/// The most transactions that a leader coordinates at once.
const RUNNING_MAX: usize = 1_024;

/// The most confirmations that wait to be logged. Recovery obtains any others again.
const CONFIRMED_MAX: usize = 16_384;

/// Coordinates and recovers the transactions of one shard. Losing its memory delays transactions, and breaks none.
#[derive(Debug)]
pub struct Driver {
    /// The protocol for three or more participants.
    pub(super) protocol: Protocol,
    numbers: Mutex<Numbers>,
}

#[derive(Debug, Default)]
pub(super) struct Numbers {
    /// The unused numbers of the reserved block. `0..0` if there are none.
    unused: Range<u64>,
    running: BTreeSet<u64>,
    /// The committed transactions that every participant has confirmed, until the horizon covers them.
    pub confirmed: BTreeSet<u64>,
}

impl Numbers {
    pub fn has_block(&self) -> bool {
        self.unused.end != 0
    }

    /// Gives up the reserved block, because a later leader's horizon may have passed it.
    pub fn discard_block(&mut self) {
        self.unused = 0..0;
    }

    pub fn is_running(&self, number: u64) -> bool {
        self.running.contains(&number)
    }

    /// Covers the transactions that this leader will do nothing more for.
    pub fn horizon(&self) -> Horizon {
        Horizon::new(self.unused.start, self.running.iter().copied())
    }

    pub fn confirm(&mut self, number: u64) {
        if self.confirmed.len() < CONFIRMED_MAX {
            self.confirmed.insert(number);
        }
    }

    /// Starts a transaction. `None` if the block is used up.
    fn take(&mut self) -> Result<Option<u64>> {
        if self.running.len() >= RUNNING_MAX {
            let text = format!("{RUNNING_MAX} transactions across shards are running: try again");
            return Err(Error::new(Code::Overloaded, text));
        }
        let number = self.unused.next();
        self.running.extend(number);
        Ok(number)
    }
}

/// A transaction that a task is coordinating. Once this is dropped, recovery finishes it.
pub(super) struct Running<'a> {
    driver: &'a Driver,
    pub id: TxnId,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.driver.numbers().running.remove(&self.id.number);
    }
}

impl Driver {
    /// A driver that uses `protocol` for transactions with three or more participants.
    pub fn new(protocol: Protocol) -> Driver {
        Driver {
            protocol,
            numbers: Mutex::default(),
        }
    }

    pub(super) fn numbers(&self) -> MutexGuard<'_, Numbers> {
        lock(&self.numbers)
    }

    /// Numbers a new transaction.
    pub(super) async fn begin(&self, host: &dyn Host) -> Result<Running<'_>> {
        loop {
            let taken = self.numbers().take()?;
            if let Some(number) = taken {
                let id = TxnId {
                    coordinator: host.shard(),
                    number,
                };
                return Ok(Running { driver: self, id });
            }
            self.reserve(host).await?;
        }
    }

    /// Reserves a new block of numbers.
    pub(super) async fn reserve(&self, host: &dyn Host) -> Result<()> {
        let first = match log(host, Version::default(), Command::Reserve).await? {
            Response::Reserved(first) => first,
            other => return Err(unexpected(&other)),
        };
        let end = first.checked_add(RESERVED_AT_ONCE);
        let end = end.ok_or_else(|| Error::bug("the transaction numbers are used up"))?;
        let mut numbers = self.numbers();
        // Several tasks may reserve at once, and numbers must not go back behind the horizon.
        if first >= numbers.unused.end {
            numbers.unused = first..end;
        }
        Ok(())
    }
}
