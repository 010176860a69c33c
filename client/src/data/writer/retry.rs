//! The retry policy of a range writer.

use super::Failure;
use crate::data::paths::IoKind;
use crate::data::refusals::Refusals;
use crate::data::{DataLink, space_wait};
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::ids::ShardId;
use quarry_common::retry::Backoff;
use quarry_common::wire::meta::faults::Trouble;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Protocol errors are not transient: this many in a row fail the transfer.
const PROTOCOL_ERRORS_MAX: u32 = 8;

/// The cluster counts as full after this many consecutive chunks hit a full disk.
const FULL_MAX: u32 = 24;

/// The longest wait for space without any progress, also for clients that have no deadline.
const SPACE_WAIT_MAX: Duration = Duration::from_secs(300);

/// Writes that fail for this long are reported for the verdict.
const FAILING_AFTER: Duration = Duration::from_secs(10);

/// Decides after each failure whether and when to retry.
pub(super) struct RetryPolicy {
    link: Arc<DataLink>,
    shard: ShardId,
    /// The start and deadline of the current run of failures. It starts at the first failure, since a healthy range may
    /// take any time.
    since_and_deadline: Option<(Instant, Instant)>,
    backoff: Backoff,
    refusals: Refusals,
    protocol_errors: u32,
    full_count: u32,
    full_since: Option<Instant>,
    /// Whether a dataserver or the link has been overloaded.
    pub is_congested: bool,
    count: u32,
}

impl RetryPolicy {
    pub fn new(link: Arc<DataLink>, shard: ShardId) -> RetryPolicy {
        RetryPolicy {
            since_and_deadline: None,
            backoff: Backoff::new(Duration::from_millis(30), Duration::from_secs(1)),
            refusals: Refusals::new(),
            protocol_errors: 0,
            full_count: 0,
            full_since: None,
            is_congested: false,
            count: 0,
            link,
            shard,
        }
    }

    /// Makes further attempts wait for the client's retry window.
    pub fn handle_congestion(&mut self) {
        self.is_congested = true;
        self.link.retries.handle_refusal();
    }

    /// Returns the deadline for obtaining the next chunk.
    pub fn deadline(&self) -> Instant {
        let fresh = || Instant::now() + self.link.deadline;
        self.since_and_deadline
            .map_or_else(fresh, |(_, deadline)| deadline)
    }

    /// Pauses if the cluster is reclaiming space, and otherwise fails with `ClusterFull`.
    async fn wait_for_space(&mut self, error: Error, deadline: Instant) -> Result<()> {
        let link = &self.link;
        let now = Instant::now();
        let deadline = deadline.min(*self.full_since.get_or_insert(now) + SPACE_WAIT_MAX);
        link.same_host.close_files();
        if now < deadline && link.space_wait.is_worthwhile(&link.meta).await {
            tokio::time::sleep(space_wait::RETRY_EVERY).await;
            return Ok(());
        }
        let text = format!(
            "every placement group that was tried has a full disk ({}): add disks, or remove files that are \
             not in any snapshot ({error})",
            link.full_disks(),
        );
        Err(Error::new(Code::ClusterFull, text))
    }

    /// Handles a failure, and returns when the next chunk may be tried.
    pub async fn handle(&mut self, failure: Failure) -> Result<()> {
        let Failure {
            disk,
            reporter,
            error,
            is_rotated,
            ..
        } = failure;
        if is_rotated && error.code == Code::NotMember {
            self.link.handle_head_refused();
            return Ok(());
        }
        disk.inspect(|disk| self.link.handle_link_failure(reporter, *disk, &error));
        self.count += 1;
        if error.code == Code::Overloaded {
            self.handle_congestion();
        }
        tracing::debug!(?disk, %error, code = ?error.code, "abandoned a chunk");
        let now = Instant::now();
        let (since, mut deadline) = *self
            .since_and_deadline
            .get_or_insert((now, now + self.link.deadline));
        self.link.stall_warning.warn(since, deadline, || {
            format!("cannot write to the dataservers yet ({error})")
        });
        // The verdict shows full disks and overload anyway.
        if now >= since + FAILING_AFTER
            && error.kind() != Kind::NoSpace
            && !matches!(error.code, Code::Overloaded | Code::OldMap | Code::NoLease)
        {
            self.link
                .report(Trouble::KeepsFailing, Vec::from_iter(disk));
        }
        match error.kind() {
            Kind::NoSpace => {
                if let Some(disk) = disk {
                    self.link.paths().handle_full(disk, now);
                }
                self.full_count += 1;
                let pool = self.link.written_pool(&self.link.map.get());
                if pool.is_some_and(|pool| self.link.all_full(pool)) || self.full_count >= FULL_MAX
                {
                    return Box::pin(self.wait_for_space(error, deadline)).await;
                }
            }
            Kind::Fenced if error.code == Code::ChunkUsed => {}
            Kind::Fenced if error.code == Code::BadCapability => {
                // The remaining IDs share the refused capability.
                let map = self.link.map.get();
                let pools = map.topology.pools.keys();
                let sessions = &self.link.shards.get(self.shard).sessions;
                pools.for_each(|pool| sessions.discard_ranges(*pool));
                match self.refusals.handle(now) {
                    None => deadline = now,
                    Some(Duration::ZERO) => {}
                    // A new capability was refused too, so prefer other dataservers: this one's clock may be wrong.
                    Some(_) => {
                        disk.inspect(|disk| {
                            self.link.paths().handle_failure(*disk, IoKind::Write, now);
                        });
                    }
                }
            }
            // A rejected certificate affects one server. Others may work.
            Kind::Posix(_) if error.code == Code::Configuration && disk.is_some() => {
                disk.inspect(|disk| self.link.handle_failure(*disk, IoKind::Write, &error));
                self.protocol_errors += 1;
            }
            Kind::Malformed | Kind::Bug => {
                disk.inspect(|disk| self.link.handle_failure(*disk, IoKind::Write, &error));
                self.protocol_errors += 1;
            }
            Kind::Posix(_) => return Err(error),
            Kind::Retry | Kind::Refresh | Kind::Fenced | Kind::Corrupt | Kind::Unavailable => {
                if error.code != Code::OldMap {
                    disk.inspect(|disk| self.link.handle_failure(*disk, IoKind::Write, &error));
                    reporter.inspect(|disk| {
                        self.link.paths().handle_failure(*disk, IoKind::Write, now);
                    });
                }
                if let Some(refusal) = self.link.refresh().await {
                    return Err(refusal);
                }
            }
        }
        if self.protocol_errors > PROTOCOL_ERRORS_MAX || Instant::now() >= deadline {
            let text = format!("failed after {} attempts; last error: {error}", self.count);
            return Err(Error::new(error.code, text));
        }
        // Retry the first failure without delay: usually a single member has failed.
        if self.count > 1 {
            self.backoff.wait(deadline).await;
        }
        Ok(())
    }
}
