//! One client of the workload, on its own host.

use super::Shared;
use super::dentries::Kernel;
use crate::cluster::Machine;
use crate::world::lock;
use quarry_client::{BoxFuture, Client, Options, SharedFile};
use quarry_common::error::{Code, Kind, Result};
use quarry_common::ids::SessionId;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;

/// Like a mount, the clients wait through any outage.
const DEADLINE: Duration = Duration::from_secs(600);

#[derive(Clone)]
pub(super) struct Member {
    pub shared: Arc<Shared>,
    pub machine: Machine,
    pub client: Client,
    pub kernel: Arc<Kernel>,
    /// All that it has opened, oldest first.
    pub sessions: Arc<Mutex<Vec<SessionId>>>,
}

impl Member {
    pub async fn connect(shared: &Arc<Shared>, name: &str) -> Member {
        let options = Options {
            meta_deadline: DEADLINE,
            data_deadline: DEADLINE,
            ..Options::default()
        };
        let (machine, client) = Box::pin(shared.world.cluster.add_client(name, options)).await;
        let sessions = Arc::new(Mutex::new(Vec::new()));
        let observed = Arc::clone(&sessions);
        client.observe_sessions(move |session| lock(&observed).push(session));
        Member {
            shared: Arc::clone(shared),
            machine,
            client,
            kernel: Kernel::new(shared.world.millis(0..3)),
            sessions,
        }
    }

    pub async fn subscribe(self) -> Result<()> {
        self.client.subscribe_invalidations(self.kernel.clone());
        Ok(())
    }

    /// Starts work on the client's host. It may fail only in the ways that a lost session or an outage explains.
    pub fn start<F: Future<Output = Result<()>> + Send + 'static>(
        &self,
        work: impl FnOnce(Member) -> F,
    ) {
        let task = self.spawn(work);
        lock(&self.shared.tasks).push(task);
    }

    /// Like [`Member::start`], for a caller that waits for the task itself.
    pub fn spawn<F: Future<Output = Result<()>> + Send + 'static>(
        &self,
        work: impl FnOnce(Member) -> F,
    ) -> JoinHandle<()> {
        let (work, world) = (Box::pin(work(self.clone())), Arc::clone(&self.shared.world));
        let checked: BoxFuture<'static> = Box::pin(async move {
            let Err(error) = work.await else { return };
            tracing::info!("a call has failed: {error:?}");
            let is_lost = matches!(
                error.code,
                Code::Io | Code::SessionLost | Code::UnknownOutcome
            );
            assert!(
                is_lost || error.kind() == Kind::Unavailable,
                "unexpected error: {error:?}"
            );
            world.count("failed-shared-calls");
        });
        self.machine.spawn(checked)
    }

    /// Pauses the client, or cuts it off.
    pub fn disturb(&self, duration: Duration) {
        if self.shared.world.chance(25) {
            tracing::info!("pausing {} for {duration:?}", self.machine.host.name());
            self.machine.host.pause(duration);
        } else {
            self.cut_off(duration, self.shared.world.chance(70));
        }
    }

    /// Drops what the metaservers send to the client, and optionally what it sends to them.
    pub fn cut_off(&self, duration: Duration, both_ways: bool) {
        tracing::info!(
            both_ways,
            "cutting off {} for {duration:?}",
            self.machine.host.name()
        );
        for server in self.shared.world.cluster.metaservers() {
            server.host.cut(self.machine.host, duration);
            if both_ways {
                self.machine.host.cut(server.host, duration);
            }
        }
    }

    /// Repeats a number, to a length that is stored either inline or in a chunk.
    pub fn record(&self, number: u64) -> bytes::Bytes {
        let times = if self.shared.world.chance(70) { 1 } else { 100 };
        number.to_le_bytes().repeat(times).into()
    }
}

/// The number at the start of a file, or 0 if it is empty.
pub async fn read_number(file: &Arc<SharedFile>) -> Result<u64> {
    let bytes = file.read_at(0, 8).await?.concat();
    Ok(if bytes.is_empty() { 0 } else { u64::from_le_bytes(bytes.try_into().unwrap()) })
}
