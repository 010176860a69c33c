//! Lets another process continue a mount, after a takeover or a crash.
//!
//! The kernel's connection lives as long as any process has the FUSE device open. The state that the kernel relies on
//! is kept in shared memory ([`store`], in the format of [`entry`]): unanswered requests, inodes, dentries ([`names`]),
//! handles, the queue of `-o writeback` ([`journal`]), and what a crash would lose ([`risks`]).
//!
//! For a takeover, the old process first commits everything and adds its sessions and locks ([`pause`]). In both cases
//! the new process then builds its own state from the entries ([`restore`]).

pub mod entry;
pub mod journal;
pub mod names;
pub mod pause;
pub mod restore;
pub mod risks;
pub mod store;

use self::entry::{Entry, SavedClientFile};
use self::names::CachedNames;
use self::risks::Risks;
use self::store::{Record, Store};
use crate::state::MountState;
use quarry_client::Client;
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio_util::task::TaskTracker;

/// How often entries that no longer apply are removed.
const UPKEEP_INTERVAL: Duration = Duration::from_millis(250);

/// How often the entries of open files get their renewed tokens.
const REWRITE_INTERVAL: Duration = Duration::from_secs(3_600);

/// The state that a mount keeps for its next process.
pub struct Restart {
    /// The shared memory.
    pub store: Arc<Store>,
    /// The dentries that the kernel may have cached.
    pub names: Arc<CachedNames>,
    /// How to reach the supervisor, if there is one.
    pub supervisor: Mutex<Option<String>>,
    /// The changes of other clients that this process has not acknowledged yet.
    pub unacknowledged: TaskTracker,
    risks: Risks,
    is_draining: AtomicBool,
    _client_file: Record,
}

impl Restart {
    /// Creates the state, and records the client's sessions from now on.
    pub fn new(store: &Arc<Store>, client: &Client) -> Restart {
        let sessions = Mutex::new(HashMap::new());
        let shared = store.clone();
        client.observe_sessions(move |session| {
            lock(&sessions).insert(session.shard(), shared.add(&Entry::Session(session)));
        });
        Restart {
            store: store.clone(),
            names: Arc::new(CachedNames::new(store.clone())),
            supervisor: Mutex::default(),
            unacknowledged: TaskTracker::new(),
            risks: Risks::default(),
            _client_file: store.add(&Entry::ClientFile(SavedClientFile(client.file().to_toml()))),
            is_draining: AtomicBool::new(false),
        }
    }

    /// Runs `work`, unless it holds up a takeover. That waits for the requests in progress, and meanwhile reads none of
    /// those that `work` may need.
    pub async fn unless_paused<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(work);
        loop {
            let done = tokio::time::timeout(UPKEEP_INTERVAL, &mut work).await.ok();
            if done.is_some() || self.is_draining() {
                return done;
            }
        }
    }

    /// Whether a takeover is about to begin, so that neither the kernel nor the client may cache more.
    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::SeqCst)
    }
}

/// Keeps the entries current. Never returns.
pub async fn keep_current(state: Arc<MountState>) {
    let mut rewritten_at = Instant::now();
    let mut addresses = HashMap::new();
    loop {
        for address in state.client.local_addresses() {
            let record = || {
                state
                    .restart
                    .store
                    .add(&Entry::Address(address.to_string()))
            };
            addresses.entry(address).or_insert_with(record);
        }
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        if state.restart.is_draining() {
            continue;
        }
        state.settle_all();
        state.restart.names.sweep(&state.client);
        state.open_retries.sweep(|id| state.pending.contains(id));
        if rewritten_at.elapsed() >= REWRITE_INTERVAL {
            rewritten_at = Instant::now();
            state.files.record_again();
        }
    }
}
