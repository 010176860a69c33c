//! Records histories of concurrent clients while leaders are killed, paused and cut off, and checks each of them.
//!
//! The search is exponential, so the run is cut into short rounds, each with its own names. Half of the clients give up
//! sooner than a failover takes, which produces operations of unknown outcome.

use super::cluster::{Cluster, METASERVERS, isolate, kill};
use super::history::{Call, Op, Reply, Tag, Verdict, check};
use anyhow::{Result, ensure};
use quarry_client::{Client, FileVersion, Options, Upload};
use quarry_common::wire::meta::{Destination, RenameMode};
use quarry_common::{Code, Error};
use quarry_tests::drill::Fault;
use quarry_tests::processes::CLIENTS;
use quarry_tests::run::wait_until;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::collections::{BTreeMap, HashSet};
use std::mem::discriminant;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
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
                let mode = if replace {
                    RenameMode::Replace
                } else {
                    RenameMode::NoReplace
                };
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

#[derive(Default)]
struct Load {
    stop: AtomicBool,
    rounds: AtomicUsize,
    unknown: AtomicUsize,
}

impl Load {
    async fn run(self: Arc<Self>, clients: Vec<Client>) -> Result<Vec<Vec<Call>>> {
        let mut histories = Vec::new();
        while !self.stop.load(SeqCst) {
            let history = round(&clients, histories.len()).await?;
            let unknown = history.iter().filter(|call| call.end.is_none());
            self.unknown.fetch_add(unknown.count(), SeqCst);
            histories.push(history);
            self.rounds.fetch_add(1, SeqCst);
        }
        Ok(histories)
    }

    fn progress(&self) -> Result<()> {
        let goal = self.rounds.load(SeqCst) + 10;
        wait_until("the clients go on", || Ok(self.rounds.load(SeqCst) >= goal))
    }
}

fn check_histories_under(faults: &[fn(String) -> Fault]) -> Result<()> {
    let mut cluster = Cluster::start(&[])?;
    let patient = Options::default().meta_deadline;
    let connect = |meta_deadline| {
        cluster.connect(Options {
            meta_deadline,
            ..Options::default()
        })
    };
    let clients = [patient, patient, IMPATIENT, IMPATIENT].map(connect);
    let clients = clients.into_iter().collect::<Result<_>>()?;
    let load = Arc::new(Load::default());
    let running = cluster.runtime.spawn(load.clone().run(clients));
    let mut strike = |fault| {
        load.progress()
            .and_then(|()| cluster.depose(fault, || load.progress()))
    };
    let mut struck = faults.iter().copied().try_for_each(&mut strike);
    // By chance, the impatient clients may have been reading or idle at every fault.
    for _ in 0..10 {
        if struck.is_ok() && load.unknown.load(SeqCst) == 0 {
            struck = strike(isolate);
        }
    }
    load.stop.store(true, SeqCst);
    let histories = cluster.runtime.block_on(running)??;
    struck?;
    drop(cluster);

    for history in &histories {
        let verdict = check(history);
        ensure!(
            verdict == Verdict::Linearizable,
            "{verdict:?}: {history:#?}"
        );
    }
    let calls = || histories.iter().flatten();
    let unknown = load.unknown.load(SeqCst);
    println!(
        "{} histories, {} calls, {unknown} of unknown outcome",
        histories.len(),
        calls().count()
    );
    ensure!(unknown > 0, "no outcome was unknown");
    let kind = |call: &Call| Some((discriminant(&call.op), discriminant(&call.end?.1)));
    let kinds: HashSet<_> = calls().filter_map(kind).collect();
    ensure!(
        kinds.len() == 14,
        "only {} of the 14 pairs of operation and reply occurred",
        kinds.len()
    );
    check_that_a_lost_addition_is_noticed(&histories)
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
fn histories_are_linearizable_through_leader_kills_and_partitions() -> Result<()> {
    check_histories_under(&[kill, isolate, kill, isolate])
}

mod long {
    use super::*;

    fn pause(leader: String) -> Fault {
        Fault::Paused(vec![leader])
    }

    /// The leader's entries still reach its peers, which may commit them later, but no packet reaches it.
    fn deafen(leader: String) -> Fault {
        let mut others: Vec<&str> = METASERVERS
            .into_iter()
            .filter(|peer| *peer != leader)
            .collect();
        others.push(CLIENTS);
        Fault::cut_one_way(&others, &[leader.as_str()])
    }

    #[test]
    fn histories_are_linearizable_through_many_faults() -> Result<()> {
        let faults: [fn(String) -> Fault; 4] = [kill, isolate, pause, deafen];
        check_histories_under(&faults.repeat(5))
    }
}
