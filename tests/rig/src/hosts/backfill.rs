//! Executes the actions of the real backfill planner for a hollow disk. Requests to the leader are real, while listings
//! and copies go through the shared inventories.

use super::host::ANSWER_WAIT;
use super::world::{View, World};
use quarry_common::Result;
use quarry_common::ids::DiskId;
use quarry_common::map::pg_of;
use quarry_common::task::Stop;
use quarry_common::wire::data::{ListChunks, ListedChunk};
use quarry_common::wire::meta::MetaBody;
use quarry_dataserver::repair::core::{Action, Core};
use quarry_dataserver::repair::fetch::{ExpectedChunk, Outcome};
use quarry_dataserver::repair::worker::referenced;
use quarry_dataserver::server::hollow::Hollow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How often waiting work is checked.
const CHECK_EVERY: Duration = Duration::from_millis(250);

pub struct Backfill {
    pub world: Arc<World>,
    pub server: Arc<Hollow>,
    pub disk: DiskId,
    pub tasks: Stop,
}

impl Backfill {
    pub async fn run(self, mut views: watch::Receiver<Arc<View>>) {
        let (mut core, began) = (Core::new(self.disk), Instant::now());
        loop {
            tokio::select! {
                Ok(()) = views.changed() => {
                    let view = Arc::clone(&views.borrow_and_update());
                    core.handle_groups(&view.map, view.filling.get(&self.disk).map_or(&[], Vec::as_slice));
                }
                () = tokio::time::sleep(CHECK_EVERY), if core.backfilling() > 0 => {}
                else => return,
            }
            while !self.world.is_backfill_paused.load(Ordering::Relaxed) {
                let actions = core.next(began.elapsed());
                if actions.is_empty() {
                    break;
                }
                for action in actions {
                    Box::pin(self.execute(&mut core, action, began)).await;
                }
            }
        }
    }

    async fn execute(&self, core: &mut Core, action: Action, began: Instant) {
        let leader = self.server.metaservers.clone();
        match action {
            Action::List(id, wanted) => {
                if let Err(error) = self.list(core, id, &wanted) {
                    core.handle_list_failure(id, &error, began.elapsed());
                }
            }
            Action::Copy {
                group,
                epoch,
                wanted,
                sources,
            } => {
                core.handle_copy(
                    group,
                    epoch,
                    wanted,
                    &self.copy(wanted, &sources),
                    began.elapsed(),
                );
            }
            Action::Ask { group, epoch, from } => {
                match referenced(&self.server.node, leader, group, from).await {
                    Ok((chunks, next)) => {
                        let has = |chunk| self.world.replica(self.disk, (group.0, chunk)).is_some();
                        let chunks: Vec<_> = chunks
                            .iter()
                            .map(|listed| (*listed, has(listed.chunk)))
                            .collect();
                        core.handle_committed(group, epoch, &chunks, next);
                    }
                    Err(_) => core.handle_ask_failure(group, epoch, began.elapsed()),
                }
            }
            Action::Report(complete) => self.tasks.spawn_cancellable("report", async move {
                if let Err(error) = leader
                    .call(MetaBody::ReportComplete(complete), ANSWER_WAIT)
                    .await
                {
                    tracing::debug!("cannot report a completed backfill: {error}");
                }
            }),
        }
    }

    fn list(&self, core: &mut Core, id: u64, wanted: &ListChunks) -> Result<()> {
        self.world.server_of(wanted.disk)?;
        let pg_count = self.world.map().pool(wanted.pool)?.pg_count;
        let mut page = Vec::new();
        for ((pool, chunk), info) in self
            .world
            .with_disk(wanted.disk, |disk| disk.replicas.clone())
        {
            let pg = pg_of(chunk, pg_count);
            if pool == wanted.pool && wanted.groups.iter().any(|(group, _)| *group == pg) {
                page.push((
                    pg,
                    ListedChunk { chunk, info },
                    self.world.replica(self.disk, (pool, chunk)),
                ));
            }
        }
        core.handle_page(id, &page, None);
        Ok(())
    }

    fn copy(&self, wanted: ExpectedChunk, sources: &[DiskId]) -> Outcome {
        let (name, mut outcome) = ((wanted.pool, wanted.chunk), Outcome::Nobody);
        for source in sources {
            if let Err(error) = self.world.server_of(*source) {
                outcome = Outcome::Later(error);
            } else if self.world.replica(*source, name).is_some() {
                self.world.store(self.disk, name, wanted.len, wanted.crc);
                return Outcome::Stored;
            }
        }
        outcome
    }
}
