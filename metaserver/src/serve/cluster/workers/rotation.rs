//! The leader's task that rotates the capability and receipt keys, and the admin requests about them.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::Result;
use quarry_common::ids::KeyNumber;
use quarry_common::limits::WRITE_LEASE;
use quarry_common::time::Nanos;
use quarry_common::token::Key;
use quarry_common::version::Feature;
use quarry_common::wire::meta::keys::{KeyStatus, KeysOp};
use quarry_common::worker::Pace;
use quarry_metaserver_state::cluster::rotation::{self, Change, RotationRecord};
use quarry_metaserver_state::machine::command::Action;
use std::time::Duration;

/// The interval between checks.
const EVERY: Duration = Duration::from_secs(1);

/// The age at which keys are replaced.
const ROTATE_AFTER: Duration = Duration::from_secs(24 * 3600);

/// How long a new capability key is distributed before it signs. By then, every dataserver that holds a write lease
/// got the lease from a reply that carried the key.
const DISTRIBUTED_FOR: Duration = WRITE_LEASE.saturating_add(Duration::from_secs(1));

/// The limits on capability keys, which every heartbeat reply carries. At the first, daily rotations wait for old keys
/// to be deleted, and at the second, requested ones do.
const KEYS_DAILY_MAX: usize = 8;
const KEYS_MAX: usize = 64;

/// Rotates the keys, forever. An error aborts the pass, and the next pass resumes from the state.
pub(super) async fn rotate_keys(service: ClusterService) {
    let worker = service.workers.register("key rotation", Pace::Every(EVERY));
    worker.run(|| pass(&service)).await;
}

async fn pass(service: &ClusterService) -> Result<()> {
    if !service.offers(Feature::KeyRotation)? {
        return Ok(());
    }
    // The authority may have been replaced before an upgrade was finalized.
    service.adopt_authority().await?;
    let record = rotation::load(&*service.kv.view())?;
    let steady = service.clock.steady();
    let change = if record.newest != record.signing {
        tokio::time::sleep(DISTRIBUTED_FOR).await;
        tracing::info!(key = %record.newest, "signing capabilities with a new key");
        Change::Activate(record.newest)
    } else if is_due(&record, service.clock.now()) {
        let map = service.map();
        let servers = map.topology.servers.keys();
        Change::Add {
            capability: Key {
                number: KeyNumber(record.newest.0.saturating_add(1)),
                secret: rand::random(),
            },
            receipts: servers.map(|server| (*server, rand::random())).collect(),
        }
    } else if record.can_forget(steady) && !service.clock.is_in_doubt() {
        Change::Forget(steady)
    } else {
        return Ok(());
    };
    service.change_map(Action::Rotate(change)).await.map(drop)
}

/// Whether to start a rotation. Keys that are dated far ahead count as old.
fn is_due(record: &RotationRecord, now: Nanos) -> bool {
    let is_old = now.since(record.since).max(record.since.since(now)) >= ROTATE_AFTER;
    let count = record.accepted().len();
    (is_old && count < KEYS_DAILY_MAX) || (record.requested && count < KEYS_MAX)
}

impl ClusterService {
    /// Answers a request about the keys.
    pub(in crate::serve::cluster) async fn keys(
        &self,
        peer: &Peer,
        op: KeysOp,
    ) -> Result<KeyStatus> {
        self.consensus.read_barrier().await?;
        if op == KeysOp::Rotate {
            self.check_admin(peer)?;
            self.require(Feature::KeyRotation, "key rotation")?;
            let request = Action::Rotate(Change::Request);
            self.propose(Default::default(), request).await?;
        }
        let record = rotation::load(&*self.kv.view())?;
        Ok(KeyStatus {
            signing: record.signing,
            since: record.since,
            accepted: record.accepted(),
            rotating: record.requested || record.newest != record.signing,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_metaserver_state::cluster::rotation::Retired;

    fn hours(count: i64) -> Nanos {
        Nanos::from_parts(3_600 * count, 0)
    }

    #[test]
    fn keys_rotate_daily_and_on_request_up_to_a_limit() {
        for (now, requested, keys, due) in [
            (123, false, 1, false),
            (124, false, 1, true),
            (90, false, 1, false),
            (70, false, 1, true),
            (100, true, 1, true),
            (124, false, KEYS_DAILY_MAX, false),
            (100, true, KEYS_DAILY_MAX, true),
            (124, true, KEYS_MAX, false),
        ] {
            let retired = |number| Retired {
                at: hours(100),
                capability: Some(KeyNumber(number)),
                receipts_below: KeyNumber(0),
            };
            let signing = KeyNumber(keys as u32);
            let record = RotationRecord {
                signing,
                since: hours(100),
                newest: signing,
                receipts_from: KeyNumber(0),
                requested,
                retired: (1..signing.0).map(retired).collect(),
            };
            assert_eq!(is_due(&record, hours(now)), due, "{now} {requested} {keys}");
        }
    }
}
