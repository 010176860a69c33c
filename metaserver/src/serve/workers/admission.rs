//! Applies the revocations and the feature level to the connections of this metaserver, leader or not.

use crate::serve::ShardService;
use quarry_common::Result;
use quarry_common::net::Admission;
use quarry_common::version::FeatureLevel;
use quarry_common::worker::Pace;
use quarry_metaserver_state::cluster::accounts;
use quarry_metaserver_state::engine::level;
use quarry_metaserver_store::KvRead;
use std::sync::Arc;
use std::time::Duration;

/// The interval between checks of the state, which cost two point reads each. Polling also notices a snapshot that
/// replaced the state.
const EVERY: Duration = Duration::from_millis(200);

/// The account change counter and the feature level, from which the admission rules follow.
pub(in crate::serve) type Generation = (u64, FeatureLevel);

pub(in crate::serve) fn generation(state: &dyn KvRead) -> Result<Generation> {
    Ok((accounts::changes(state)?, level::load(state)?))
}

/// Keeps the endpoint's admission rules in step with the state, forever.
pub async fn follow_admission(service: Arc<ShardService>) {
    let worker = service.workers.register("revocations", Pace::Every(EVERY));
    worker.run(|| async { service.update_admission() }).await;
}

impl ShardService {
    /// Applies the rules in the state if they have changed, which closes the connections that they refuse.
    pub(crate) fn update_admission(&self) -> Result<()> {
        let mut result = Ok(());
        // The channel's lock keeps a concurrent call from applying older rules after newer ones.
        self.admitted.send_if_modified(|applied| {
            let before = *applied;
            result = self.apply_admission(applied);
            *applied != before
        });
        result
    }

    fn apply_admission(&self, applied: &mut Option<Generation>) -> Result<()> {
        // Read first: the list may then be newer than the generation, but never older.
        let current = generation(&*self.kv)?;
        if *applied != Some(current) {
            // Another shard's copy may be older than what the endpoint has.
            if self.is_first() {
                self.endpoint.set_admission(Admission {
                    revocations: accounts::revocations(&*self.kv)?,
                    level: Some(current.1),
                });
            }
            *applied = Some(current);
        }
        Ok(())
    }
}
