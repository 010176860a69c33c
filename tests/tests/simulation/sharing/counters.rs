//! Additions, appends and increments under a file lock each take effect exactly once.

use super::member::{Member, read_number};
use crate::world::lock;
use bytes::Bytes;
use quarry_client::Client;
use quarry_common::error::Result;
use quarry_common::ids::{InodeId, LockOwner};
use quarry_common::locks::{END, LockKind, LockMode};
use quarry_common::wire::meta::Lock;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

const COUNTER: &[u8] = b"/left/counter";

/// The increments of a number that starts at 0.
#[derive(Debug, Default)]
struct Tally {
    begun: u64,
    results: BTreeSet<u64>,
}

impl Tally {
    fn greatest(&self) -> u64 {
        self.results.last().copied().unwrap_or(0)
    }

    /// Returns the number that the result must exceed.
    fn begin(&mut self) -> u64 {
        self.begun += 1;
        self.greatest()
    }

    fn end(&mut self, what: &str, floor: u64, result: u64) {
        let fits = floor < result && result <= self.begun && self.results.insert(result);
        assert!(
            fits,
            "{what} was lost or repeated: it gave {result} after {floor}: {self:?}"
        );
    }

    fn check(&self, what: &str, total: u64) {
        assert!(
            (self.greatest()..=self.begun).contains(&total),
            "{what} ends at {total}: {self:?}"
        );
    }
}

pub struct Counters {
    additions: Mutex<Tally>,
    locked: InodeId,
    increments: Mutex<Tally>,
    log: InodeId,
    /// Each record by its number, and its offset once that is acknowledged.
    records: Mutex<Vec<(Bytes, Option<u64>)>>,
}

impl Counters {
    pub async fn create(admin: &Client, dirs: [InodeId; 2]) -> Counters {
        admin.create(COUNTER, 0o644, true).await.unwrap();
        Counters {
            additions: Mutex::default(),
            locked: admin
                .create_in(dirs[1], b"locked", 0o644, true)
                .await
                .unwrap()
                .inode,
            increments: Mutex::default(),
            log: admin
                .create_in(dirs[1], b"log", 0o644, true)
                .await
                .unwrap()
                .inode,
            records: Mutex::default(),
        }
    }

    pub async fn check(&self, admin: &Client) {
        let total = admin.counter_get(COUNTER).await.unwrap();
        lock(&self.additions).check("the counter", total as u64);
        let (file, _) = admin.open_shared(self.locked).await.unwrap();
        let total = read_number(&file).await.unwrap();
        lock(&self.increments).check("the locked file", total);

        let (file, attr) = admin.open_shared(self.log).await.unwrap();
        let log = file.read_at(0, attr.size as usize).await.unwrap().concat();
        let (records, mut at) = (lock(&self.records), 0);
        let mut offsets = vec![None; records.len()];
        while at < log.len() {
            let number = usize::from_le_bytes(log[at..at + 8].try_into().unwrap());
            assert!(
                log[at..].starts_with(&records[number].0),
                "record {number} is torn"
            );
            assert_eq!(
                offsets[number].replace(at as u64),
                None,
                "record {number} was appended twice"
            );
            at += records[number].0.len();
        }
        for ((_, promised), found) in records.iter().zip(offsets) {
            assert!(
                promised.is_none() || *promised == found,
                "the record at {promised:?} is at {found:?}"
            );
        }
    }
}

impl Member {
    /// Sometimes lets the next request through, and then cuts the client off until its session has expired.
    fn risk_a_lost_reply(&self) {
        if self.shared.world.has_faults() && self.shared.world.chance(3) {
            let (member, duration) = (self.clone(), self.shared.lease() + Duration::from_secs(3));
            self.cut_off(duration, false);
            self.machine.spawn(async move {
                member.shared.world.pause(20..50).await;
                member.cut_off(duration, true);
            });
        }
    }

    pub async fn add(self) -> Result<()> {
        let (additions, world) = (&self.shared.counters.additions, &self.shared.world);
        for _ in 0..3 {
            world.pause(0..12).await;
            let floor = lock(additions).begin();
            self.risk_a_lost_reply();
            let sum = self.client.counter_add(COUNTER, 1, 0o644).await?;
            lock(additions).end("an addition", floor, sum as u64);
            world.count("additions");
        }
        Ok(())
    }

    pub async fn append(self) -> Result<()> {
        let (state, world) = (&self.shared.counters, &self.shared.world);
        let (file, _) = self.client.open_shared(state.log).await?;
        for _ in 0..2 {
            world.pause(0..15).await;
            let (number, record) = {
                let mut records = lock(&state.records);
                let record = self.record(records.len() as u64);
                records.push((record.clone(), None));
                (records.len() - 1, record)
            };
            self.risk_a_lost_reply();
            let offset = file.append(record).await?;
            lock(&state.records)[number].1 = Some(offset);
            world.count("shared-appends");
        }
        Ok(())
    }

    /// Reads, adds and writes as a program on a mount does. Only the lock keeps an increment from being lost.
    pub async fn increment_under_file_lock(self) -> Result<()> {
        let (state, world) = (&self.shared.counters, &self.shared.world);
        let (file, _) = self.client.open_shared(state.locked).await?;
        let (kind, owner) = (LockKind::Whole, LockOwner(rand::random()));
        let wanted = Lock {
            kind,
            owner,
            start: 0,
            end: END,
            mode: LockMode::Exclusive,
            pid: 1,
        };
        let increment = async {
            file.lock(wanted, std::future::pending()).await?;
            let floor = lock(&state.increments).begin();
            let result = read_number(&file).await? + 1;
            tracing::debug!("incrementing the locked file to {result}");
            self.linger().await;
            file.write_at(0, self.record(result)).await?;
            file.unlock(kind, owner, 0..END).await?;
            file.sync().await?;
            lock(&state.increments).end("a write under a file lock", floor, result);
            world.count("writes-under-a-file-lock");
            Ok(())
        };
        let done: Result<()> = Box::pin(increment).await;
        done.and(file.close_locks(kind, owner).await)
    }
}
