//! Fetches the revocations and the feature level from the leader, and applies them to this dataserver's connections.

use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::node::notices::NoticeReceiver;
use quarry_common::identity::Revocations;
use quarry_common::net::{Admission, Endpoint};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::account::{AccountOp, AccountReply};
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::{AdminOp, MetaBody, MetaReply};
use quarry_common::worker::Pace;
use quarry_common::{Code, Error, Result};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The interval between checks, and so the delay of a revocation. The list is only sent when it has changed.
const EVERY: Duration = Duration::from_secs(1);

/// The timeout before trying another metaserver.
const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// The admission rules that this dataserver has applied.
pub(super) struct Rules {
    endpoint: Endpoint,
    changes: Option<u64>,
    pub(super) level: Option<FeatureLevel>,
    revocations: Revocations,
}

impl Rules {
    pub(super) fn new(endpoint: Endpoint) -> Rules {
        Rules {
            endpoint,
            changes: None,
            level: None,
            revocations: Revocations::default(),
        }
    }

    /// The request for the current rules.
    pub(super) fn request(&self) -> MetaBody {
        let known = self.changes;
        MetaBody::Admin(AdminOp::Account(AccountOp::Admission { known }))
    }

    /// Applies the answer to [`Rules::request`], and returns whether the revocations have changed.
    pub(super) fn apply(&mut self, answer: Result<MetaReply>) -> Result<bool> {
        let reply = match answer {
            // The leader runs the first release, so nothing is revoked.
            Err(error) if error.code == Code::NotSupported => return Ok(false),
            answer => answer?,
        };
        let MetaReply::Admin(AdminReply::Account(AccountReply::Admission {
            changes,
            level,
            revocations,
        })) = reply
        else {
            return Err(Error::malformed("unexpected reply type"));
        };
        let changed = revocations.filter(|list| *list != self.revocations);
        let is_changed = changed.is_some();
        if let Some(list) = changed {
            self.revocations = list;
        }
        if is_changed || self.level != Some(level) {
            self.endpoint.set_admission(Admission {
                revocations: self.revocations.clone(),
                level: Some(level),
            });
        }
        (self.changes, self.level) = (Some(changes), Some(level));
        Ok(is_changed)
    }

    /// Waits for the next notices, and returns whether they show that the rules are current.
    async fn is_confirmed(&self, node: &Node, notices: &mut NoticeReceiver) -> bool {
        if !node.notices.is_enabled() {
            tokio::time::sleep(EVERY).await;
            return false;
        }
        tokio::time::timeout(2 * EVERY, notices.changed())
            .await
            .is_ok()
            && notices.borrow().as_ref().is_some_and(|notices| {
                (self.changes, self.level) == (Some(notices.account_changes), Some(notices.level))
            })
    }

    /// Follows the rules until the metaservers refuse this dataserver, and returns their reason.
    async fn follow(&mut self, node: &Node, metaservers: &Metaservers) -> Error {
        let worker = node.workers.register("revocations", Pace::Every(EVERY));
        let mut encryption = super::read_encryption::Follower::default();
        let mut notices = node.notices.subscribe();
        loop {
            node.notices.set_level(self.level);
            let applied = if self.is_confirmed(node, &mut notices).await {
                Ok(false)
            } else {
                self.apply(metaservers.call(self.request(), ANSWER_WAIT).await)
            };
            worker.record(applied.as_ref().map(drop));
            let changes = self.changes.filter(|_| applied.is_ok());
            match applied {
                // A ticket outlives the connection on which it was issued.
                Ok(true) => node.files.iter().for_each(|files| files.cancel_tickets()),
                Ok(false) => {}
                Err(error) if error.code == Code::WrongRole => return error,
                // The heartbeats report unreachable metaservers.
                Err(error) => tracing::debug!("cannot fetch the revocations: {error}"),
            }
            Box::pin(encryption.update(node, metaservers, changes)).await;
            if let Some(changes) = changes {
                Box::pin(super::reports::identify_users(node, metaservers, changes)).await;
            }
        }
    }
}

/// Follows the rules until `stop`. If this dataserver itself is refused, it can no longer learn of revocations, so it
/// stops all work and closes its connections.
pub(super) async fn run(
    mut rules: Rules,
    node: Arc<Node>,
    metaservers: Metaservers,
    stop: CancellationToken,
) {
    let following = rules.follow(&node, &metaservers);
    let Some(refusal) = stop.run_until_cancelled(following).await else {
        return;
    };
    tracing::error!("this dataserver has stopped serving until it is restarted: {refusal}");
    stop.cancel();
    let reason = "the cluster no longer accepts this dataserver";
    rules.endpoint.close(reason).await;
}
