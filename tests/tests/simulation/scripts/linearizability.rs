//! Records histories of concurrent clients while leaders are killed, paused and cut off, and checks each of them.
//!
//! The search is exponential, so the run is cut into short rounds, each with its own names. Half of the clients give up
//! sooner than a failover takes, which produces operations of unknown outcome.

use super::history::{Call, Op, Reply, Tag, Verdict, check};
use super::leaders::{Fault, strike};
use super::{script, shape};
use crate::world::World;
use anyhow::{Result, bail, ensure};
use quarry_client::{Client, FileVersion, Options, Upload};
use quarry_common::wire::meta::{Destination, RenameMode};
use quarry_common::{Code, Error};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, HashSet};
use std::mem::discriminant;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tokio::task::JoinSet;

const NAMES: [char; 2] = ['a', 'b'];
const CALLS_PER_CLIENT: Tag = 5;
const IMPATIENT: Duration = Duration::from_millis(400);

/// One client in one round.
struct Worker {
    client: Client,
    round: usize,
    clock: Arc<AtomicU64>,
    /// The file that this client has last seen under each name.
    seen: BTreeMap<char, (Tag, FileVersion)>,
    calls: Vec<Call>,
}

impl Worker {
    fn new(client: &Client, round: usize, clock: &Arc<AtomicU64>) -> Worker {
        Worker {
            client: client.clone(),
            round,
            clock: clock.clone(),
            seen: BTreeMap::new(),
            calls: Vec::new(),
        }
    }

    /// A file's tag is stored as its mode, which one `stat` returns together with its version.
    async fn perform(&mut self, op: Op) -> Result<Reply, Error> {
        let (client, round) = (&self.client, self.round);
        let path = |name: char| format!("/{round}-{name}").into_bytes();
        let mut transaction = client.transaction();
        match op {
            Op::Add(amount) => {
                return client
                    .counter_add(&path('n'), amount, 0o644)
                    .await
                    .map(Reply::Value);
            }
            Op::Get => return client.counter_get(&path('n')).await.map(Reply::Value),
            Op::Create(name, tag) => {
                return client
                    .create(&path(name), tag, true)
                    .await
                    .map(|_| Reply::Done);
            }
            Op::Stat(name) => {
                self.seen.remove(&name);
                let attr = client.stat(&path(name)).await?;
                self.seen.insert(name, (attr.mode, FileVersion::of(&attr)));
                return Ok(Reply::File(attr.mode));
            }
            Op::Rename { from, to, replace } => {
                let mode = if replace { RenameMode::Replace } else { RenameMode::NoReplace };
                return client
                    .rename(&path(from), &path(to), mode)
                    .await
                    .map(|()| Reply::Done);
            }
            Op::Swap { name, new, .. } => {
                match self.seen.get(&name) {
                    Some((_, version)) => transaction.unchanged(&path(name), *version),
                    None => transaction.absent(&path(name)),
                };
                let to = Destination {
                    path: path(name),
                    name_in_directory: None,
                };
                transaction.upload(to, Upload::Bytes("contents".into(), new.into()));
                transaction.counter_add(&path('n'), 100, 0o644);
            }
            Op::Move { from, to } => {
                transaction.counter_add(&path('n'), 1_000, 0o644);
                transaction.rename(&path(from), &path(to));
            }
        }
        Ok(Reply::Value(transaction.commit().await?.counters[0]))
    }

    /// Records one call. Returns whether it got a reply.
    async fn call(&mut self, op: Op) -> Result<bool> {
        let start = self.clock.fetch_add(1, SeqCst);
        let reply = match self.perform(op).await {
            Ok(reply) => Some(reply),
            Err(error) => match error.code {
                Code::NotFound => Some(Reply::Missing),
                Code::Exists => Some(Reply::Exists),
                Code::Changed => Some(Reply::PreconditionFailed),
                Code::UnknownOutcome => None,
                // These promise that nothing was changed. Leaving the call out puts that to the test.
                Code::Unreachable | Code::Overloaded | Code::SessionLost => return Ok(false),
                _ => return Err(anyhow::Error::new(error).context(format!("{op:?}"))),
            },
        };
        let end = reply.map(|reply| (self.clock.fetch_add(1, SeqCst), reply));
        self.calls.push(Call { op, start, end });
        Ok(end.is_some())
    }

    /// Makes random calls. It stops after one without a reply, which bounds the unknown outcomes of a round.
    async fn work(mut self, number: Tag) -> Result<Vec<Call>> {
        let mut random = SmallRng::seed_from_u64((self.round as u64) << 8 | u64::from(number));
        for tag in (0..CALLS_PER_CLIENT).map(|call| number * CALLS_PER_CLIENT + call) {
            let first = random.random_range(0..2);
            let (from, to) = (NAMES[first], NAMES[1 - first]);
            let seen = self.seen.get(&from).map(|(tag, _)| *tag);
            let op = match random.random_range(0..9) {
                0 => Op::Add(random.random_range(-9..10)),
                1 => Op::Get,
                2 => Op::Create(from, tag),
                3 | 4 => Op::Stat(from),
                5 => Op::Rename {
                    from,
                    to,
                    replace: random.random(),
                },
                6 | 7 => Op::Swap {
                    name: from,
                    seen,
                    new: tag,
                },
                _ => Op::Move { from, to },
            };
            if !self.call(op).await? {
                break;
            }
        }
        Ok(self.calls)
    }
}

/// Runs all clients at once. The first one then reads the final state.
async fn round(clients: &[Client], round: usize) -> Result<Vec<Call>> {
    let clock = Arc::new(AtomicU64::new(0));
    let mut workers = JoinSet::new();
    for (number, client) in (0..).zip(clients) {
        workers.spawn(Worker::new(client, round, &clock).work(number));
    }
    let mut history = Vec::new();
    for calls in workers.join_all().await {
        history.extend(calls?);
    }
    let mut reader = Worker::new(&clients[0], round, &clock);
    for op in [Op::Stat(NAMES[0]), Op::Stat(NAMES[1]), Op::Get] {
        ensure!(reader.call(op).await?, "the final state cannot be read");
    }
    history.extend(reader.calls);
    Ok(history)
}

/// Whether an outcome was unknown, and each of the 14 pairs of operation and reply occurred.
fn covers_every_outcome(histories: &[Vec<Call>]) -> bool {
    let calls = || histories.iter().flatten();
    let kind = |call: &Call| Some((discriminant(&call.op), discriminant(&call.end?.1)));
    let kinds: HashSet<_> = calls().filter_map(kind).collect();
    kinds.len() == 14 && calls().any(|call| call.end.is_none())
}

async fn record(world: &World) -> Result<Vec<Vec<Call>>> {
    let (patient, mut clients) = (Options::default().meta_deadline, Vec::new());
    for meta_deadline in [patient, patient, IMPATIENT, IMPATIENT] {
        let options = Options {
            meta_deadline,
            ..Options::default()
        };
        clients.push(Client::connect_with(world.cluster.client_file("admin"), options).await?);
    }
    let mut histories = Vec::new();
    for _ in 0..5 {
        let mut burst = async || {
            for _ in 0..2 {
                histories.push(round(&clients, histories.len()).await?);
            }
            anyhow::Ok(())
        };
        for fault in [Fault::Kill, Fault::Isolate, Fault::Pause, Fault::Deafen] {
            burst().await?;
            strike(world, fault, &mut burst).await?;
        }
        if covers_every_outcome(&histories) {
            return Ok(histories);
        }
    }
    bail!("some outcomes never occurred")
}

/// Removes an acknowledged addition from a real history, whose final value then has no explanation.
fn check_that_a_lost_addition_is_noticed(histories: &[Vec<Call>]) -> Result<()> {
    let is_moved = |call: &Call| {
        matches!(
            (call.op, call.end),
            (Op::Move { .. }, Some((_, Reply::Value(_))))
        )
    };
    let complete = histories
        .iter()
        .filter(|history| history.iter().all(|call| call.end.is_some()));
    let damage = |history: &Vec<Call>| {
        let mut damaged = history.clone();
        damaged.remove(history.iter().position(is_moved)?);
        Some(check(&damaged))
    };
    let verdicts: Vec<Verdict> = complete.filter_map(damage).take(3).collect();
    ensure!(verdicts == [Verdict::NotLinearizable; 3], "{verdicts:?}");
    Ok(())
}

#[test]
fn histories_are_linearizable_through_leader_kills_pauses_and_partitions() {
    script(shape(3, 1), async |world| {
        let histories = record(world).await?;
        for history in &histories {
            assert_eq!(check(history), Verdict::Linearizable, "{history:#?}");
        }
        check_that_a_lost_addition_is_noticed(&histories)
    });
}
