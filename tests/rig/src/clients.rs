//! Hollow clients: the real library as a mount uses it, without FUSE.

use crate::dial_queue::QueuedDials;
use crate::scenarios::Args;
use crate::site::{Site, client_options};
use anyhow::{Result, ensure};
use quarry_client::transport::quic::Quic;
use quarry_client::{BoxFuture, Client, InvalidationHandler, Names, OwnChange};
use quarry_common::net::Endpoint;
use quarry_common::task::{self, Stop};
use quarry_common::wire::meta::Changes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Clients share UDP sockets, because each socket has megabytes of buffers. Each client has its own connections.
const CLIENTS_PER_SOCKET: usize = 50;

/// An active client looks up a name at this interval, and makes a directory every `LOOKUPS_PER_CHANGE` times.
const LOOKUP_EVERY: Duration = Duration::from_secs(1);
const LOOKUPS_PER_CHANGE: u64 = 10;

struct NoKernelCache;

impl InvalidationHandler for NoKernelCache {
    fn changed(&self, _: Changes) -> BoxFuture<'_> {
        Box::pin(async {})
    }

    fn changed_here(&self, _: &[OwnChange]) {}

    fn forgotten(&self, _: Names) {}

    fn all_changed(&self, _: Names) -> BoxFuture<'_> {
        Box::pin(async {})
    }
}

#[derive(Default)]
pub struct Crowd {
    clients: Vec<Client>,
    active_one_in: usize,
    failures: Arc<AtomicU64>,
    tasks: Stop,
}

impl Crowd {
    /// Starts `count` clients, and waits until each has a session. Those that are not active are like idle mounts with an
    /// open file: they keep their connection and their session, and suspend their invalidation stream.
    pub async fn start(site: &Site, count: usize, args: &Args) -> Result<Crowd> {
        let (file, mut crowd) = (site.client_file()?, Crowd::default());
        let identity = Arc::new(file.identity()?);
        let sockets = (0..count.div_ceil(CLIENTS_PER_SOCKET))
            .map(|_| Endpoint::client(Arc::clone(&identity)));
        let sockets = sockets.collect::<Result<Vec<_>, _>>()?;
        crowd.active_one_in = args.active_one_in.get();
        let [turns, dials] = [(); 2].map(|()| Arc::new(Semaphore::new(args.clients_at_once.get())));
        let start = |number: usize| {
            let (file, socket) = (file.clone(), sockets[number / CLIENTS_PER_SOCKET].clone());
            let (tasks, failures) = (crowd.tasks.clone(), Arc::clone(&crowd.failures));
            let is_active = number.is_multiple_of(crowd.active_one_in);
            let (turn, dials) = (Arc::clone(&turns).acquire_owned(), Arc::clone(&dials));
            task::spawn(async move {
                let _turn = turn.await?;
                let transport =
                    Arc::new(QueuedDials::new(Quic::on_endpoint(&file, socket)?, dials));
                let client =
                    Client::connect_on_demand_over(transport, file, client_options()).await?;
                let home = format!("/clients/{number}");
                client.mkdir(home.as_bytes(), 0o755).await?;
                client.subscribe_invalidations(Arc::new(NoKernelCache));
                if is_active {
                    tasks.spawn_cancellable("client", work(client.clone(), home, failures));
                } else {
                    client.stat(b"/").await?;
                    client.suspend_invalidations().await;
                }
                anyhow::Ok(client)
            })
        };
        for started in Vec::from_iter((0..count).map(start)) {
            crowd.clients.push(started.await??);
        }
        Ok(crowd)
    }

    /// The active clients.
    pub fn active(&self) -> Vec<Client> {
        self.clients
            .iter()
            .step_by(self.active_one_in.max(1))
            .cloned()
            .collect()
    }

    pub fn check(&self) -> Result<()> {
        let failures = self.failures.load(Ordering::Relaxed);
        ensure!(failures == 0, "{failures} requests of clients failed");
        Ok(())
    }
}

impl Drop for Crowd {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

/// Whether a client holds the lease of an invalidation stream.
pub fn has_stream(client: &Client) -> bool {
    client.metadata_cache().stream_id(Instant::now()).is_some()
}

async fn work(client: Client, home: String, failures: Arc<AtomicU64>) {
    let first = rand::random_range(0..LOOKUPS_PER_CHANGE);
    for round in first..u64::MAX {
        tokio::time::sleep(LOOKUP_EVERY.mul_f64(rand::random_range(0.5..1.5))).await;
        let done = match round % LOOKUPS_PER_CHANGE {
            0 => {
                client
                    .mkdir(format!("{home}/{round}").as_bytes(), 0o755)
                    .await
            }
            _ => client.stat(home.as_bytes()).await,
        };
        if let Err(error) = done {
            tracing::error!("a client's request failed: {error}");
            failures.fetch_add(1, Ordering::Relaxed);
        }
    }
}
