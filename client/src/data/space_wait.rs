//! Decides whether writers wait for space when the disks are full. They share one request to the leader.

use crate::meta::MetaLink;
use quarry_common::error::Code;
use quarry_common::wire::meta::admin::{AdminOp, AdminReply};
use quarry_common::wire::meta::{MetaBody, MetaReply, Op};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// The interval between attempts to write to a full cluster, and between requests to the leader.
pub(super) const RETRY_EVERY: Duration = Duration::from_millis(500);

/// The leader needs a heartbeat and a pass to notice full disks, so its "no" is final only after this long.
const NOTICED_WITHIN: Duration = Duration::from_secs(4);

/// The timeout of a request to the leader.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// The leader's latest answer.
#[derive(Debug, Default)]
pub(crate) struct SpaceWait {
    latest: Mutex<Option<Answer>>,
    is_outdated: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
struct Answer {
    at: Instant,
    wait_until: Instant,
}

fn frees_space(op: &Op) -> bool {
    match op {
        Op::List { ops, .. } | Op::Once { ops, .. } => ops.iter().any(frees_space),

        _ => matches!(
            op,
            Op::Unlink { .. }
                | Op::RemoveTree { .. }
                | Op::PurgeRemoved { .. }
                | Op::ChangeSnapshot { .. }
        ),
    }
}

impl SpaceWait {
    /// Lets a program that deletes something after a refusal wait for that space.
    pub fn handle_mutation(&self, op: &Op) {
        if frees_space(op) {
            self.is_outdated.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether space may be freed soon.
    pub async fn is_worthwhile(&self, meta: &MetaLink) -> bool {
        let mut latest = self.latest.lock().await;
        let is_outdated = self.is_outdated.swap(false, Ordering::Relaxed);
        latest.take_if(|answer| {
            is_outdated && answer.at >= answer.wait_until || answer.at.elapsed() > NOTICED_WITHIN
        });
        if latest.is_none_or(|answer| answer.at.elapsed() >= RETRY_EVERY) {
            let body = MetaBody::Admin(AdminOp::Reclaiming);
            let is_reclaiming = match meta.call(None, body, Instant::now() + ANSWER_WITHIN).await {
                Ok(reply) => matches!(reply, MetaReply::Admin(AdminReply::Reclaiming(true))),
                Err(error) if matches!(error.code, Code::Unreachable | Code::Overloaded) => true,
                // An older leader frees nothing early.
                Err(_) => return false,
            };
            let at = Instant::now();
            let wait_until = match *latest {
                Some(earlier) if !is_reclaiming => earlier.wait_until,
                _ => at + NOTICED_WITHIN,
            };
            *latest = Some(Answer { at, wait_until });
        }
        latest.is_some_and(|answer| answer.at < answer.wait_until)
    }
}
