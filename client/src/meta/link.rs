//! Sends requests to the leader of one shard, following redirects and retrying as [`RetryPolicy`] decides.

use crate::meta::cache::{PendingRequest, SharedCache};
use crate::meta::older_leader::Support;
use crate::meta::quorum_probe::Diagnosis;
use crate::meta::retry_policy::{
    Attempt, Decision, Failure, Reason, RetryPolicy, Step, is_retryable, load_pause,
};
use crate::meta::stall_warning::StallWarning;
use crate::meta::tokens::Credentials;
use crate::meta::window::Window;
use crate::transport::{InvalidationStream, Peer, Transport};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{Epoch, ServerId, ShardId, Version};
use quarry_common::limits::LOCK_WAIT;
use quarry_common::retry::{Backoff, LeaderTracker, redirect_target};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{Caller, MetaAnswer, MetaBody, MetaReply, MetaRequest};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// A leader that has not replied for this long may be dead, so the client asks the other metaservers who
/// leads. A leader that is merely busy is not abandoned, and the request is not sent twice.
const PROBE_AFTER: Duration = Duration::from_millis(300);
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Allows for a handshake and a read barrier between distant hosts. The probes run concurrently, so a silent metaserver
/// does not delay the others.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause between rounds stays short, because an election takes only a second.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(150));

/// An overloaded leader is left alone for longer.
const OVERLOAD_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// A request that times out at a leader that has served others within this time is retried there. Trying the next
/// metaserver would abandon and resend all requests in flight, and multiply the load that caused the timeout.
const SERVED_WITHIN: Duration = Duration::from_secs(2);

const CLIENT_FILE_ADVICE: &str = "use a client file with the metaserver's current id and address ('quarry user renew NAME' prints one)";

const START_ADVICE: &str =
    "start it ('quarry dev --detach' for a development cluster, otherwise 'quarry metaserver run')";

/// A client's link to the metaservers of one shard, shared by all of its operations.
pub struct MetaLink {
    shard: ShardId,
    transport: Arc<dyn Transport>,
    tracker: watch::Sender<LeaderTracker>,
    /// Whether any metaserver has ever replied.
    reached: AtomicBool,
    seen: AtomicU64,
    newest_epoch: watch::Sender<Epoch>,
    /// Held by the one request that probes for a new leader on behalf of all.
    probing: tokio::sync::Mutex<()>,
    /// Held by the one request that fetches the cluster map from this shard. Waiters reuse its result.
    pub(super) fetching_map: tokio::sync::Mutex<()>,
    pub(super) window: Window,
    /// The last server that replied as the leader, and when.
    served: std::sync::Mutex<Option<(ServerId, Instant)>>,
    stall_warning: StallWarning,
    /// Caches metadata from replies while the invalidation stream is open.
    pub(crate) cache: SharedCache,
    /// Whether the leader serves `Read::Files`.
    pub(crate) file_reads: Support,
    /// Whether the cluster's feature level allows `Op::PublishPath` and `Contents::Shared`.
    pub(crate) file_ops: Support,
    /// The caller of requests that name none, in all shards.
    pub(crate) default_caller: Arc<OnceLock<Caller>>,
}

/// How long a reply may take before the leader is suspected. A healthy leader holds back lock waits.
fn probe_delay(body: &MetaBody) -> Duration {
    match body {
        MetaBody::WaitForLock(_) => LOCK_WAIT + PROBE_AFTER,
        MetaBody::AwaitRecall(_) | MetaBody::AwaitContention(_) => {
            quarry_common::wire::meta::delegation::RECALL_POLL_WAIT + PROBE_AFTER
        }
        _ => PROBE_AFTER,
    }
}

impl MetaLink {
    /// Creates a link to the first shard on `servers`, which must not be empty.
    pub fn new(transport: Arc<dyn Transport>, servers: Vec<Peer>) -> MetaLink {
        MetaLink {
            shard: ShardId::FIRST,
            transport,
            tracker: watch::Sender::new(LeaderTracker::new(servers)),
            reached: AtomicBool::new(false),
            seen: AtomicU64::new(0),
            newest_epoch: watch::Sender::new(Epoch::ZERO),
            probing: tokio::sync::Mutex::default(),
            fetching_map: tokio::sync::Mutex::default(),
            window: Window::default(),
            served: std::sync::Mutex::default(),
            stall_warning: StallWarning::default(),
            cache: SharedCache::default(),
            file_reads: Support::default(),
            file_ops: Support::default(),
            default_caller: Arc::default(),
        }
    }

    /// Creates a link to another shard of the same cluster. Its invalidation stream starts out suspended.
    pub fn to_shard(&self, shard: ShardId) -> MetaLink {
        MetaLink {
            shard,
            tracker: watch::Sender::new(self.tracker.borrow().clone()),
            reached: AtomicBool::new(self.reached.load(Ordering::Relaxed)),
            newest_epoch: self.newest_epoch.clone(),
            window: self.window.clone(),
            cache: SharedCache::suspended(shard),
            default_caller: self.default_caller.clone(),
            ..MetaLink::new(self.transport.clone(), Vec::new())
        }
    }

    /// The shard that this link leads to.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// The presumed leader, which gets the next request.
    pub(crate) fn leader(&self) -> Peer {
        self.tracker.borrow().current().clone()
    }

    /// The connection to the leader, once it has been measured.
    pub(crate) fn leader_link(&self) -> Option<crate::transport::LinkInfo> {
        self.transport.metaserver_link_info(&self.leader())
    }

    /// The connection to the leader, if a round trip on it takes longer than the servers need for a small change.
    pub(crate) fn distant_link(&self) -> Option<crate::transport::LinkInfo> {
        const DISTANT: Duration = Duration::from_millis(5);
        self.leader_link().filter(|link| link.round_trip >= DISTANT)
    }

    fn servers(&self) -> Vec<Peer> {
        self.tracker.borrow().servers().to_vec()
    }

    /// Waits until the presumed leader is no longer `peer`. Cancel-safe.
    pub(crate) async fn leader_changed(&self, peer: &Peer) {
        let mut tracker = self.tracker.subscribe();
        // Cannot fail, because `self` owns the sender.
        let _changed = tracker.wait_for(|tracker| tracker.current() != peer).await;
    }

    pub(crate) async fn open_invalidation_stream(&self, peer: &Peer) -> Result<InvalidationStream> {
        self.transport.watch_shard(peer, self.shard).await
    }

    /// Waits up to a minute for a metaserver to reply as the leader.
    pub(crate) async fn find_leader(&self) -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(60);
        self.call(None, Self::leader_check(), deadline)
            .await
            .map(drop)
    }

    /// A request that only the leader serves, and whose reply is small.
    fn leader_check() -> MetaBody {
        let since = Epoch(u64::MAX);
        MetaBody::Map { since, from: None }
    }

    /// The newest cluster map epoch that any reply has reported.
    pub fn newest_epoch(&self) -> watch::Receiver<Epoch> {
        self.newest_epoch.subscribe()
    }

    /// The newest incarnation that any reply has reported. Each restore of the metadata raises it.
    pub fn incarnation(&self) -> u16 {
        self.newest_epoch.borrow().incarnation()
    }

    /// Fails with `Io` if the metadata was restored after the incarnation `since`.
    pub fn check_not_restored(&self, since: Option<u16>) -> Result<()> {
        if since.is_none_or(|since| since == self.incarnation()) {
            return Ok(());
        }
        let text = "the cluster's metadata was restored meanwhile, which may have undone earlier changes: \
                    open the file or run the command again";
        Err(Error::new(Code::Io, text))
    }

    /// The newest state version that any reply of this shard was based on.
    pub fn seen(&self) -> Version {
        Version(self.seen.load(Ordering::Relaxed))
    }

    /// Adopts the metaservers from the cluster map, which is more recent than the client file.
    pub fn learn(&self, metaservers: impl Iterator<Item = (ServerId, String)>) {
        let servers = metaservers.map(Peer::from).collect();
        self.tracker
            .send_if_modified(|tracker| tracker.replace(servers));
    }

    /// Sends a request, and retries it until it has a result or the deadline has passed.
    ///
    /// # Errors
    /// As [`MetaLink::call_with`].
    pub async fn call<'a>(
        &self,
        credentials: impl Into<Credentials<'a>>,
        body: MetaBody,
        deadline: Instant,
    ) -> Result<MetaReply> {
        self.call_with(credentials.into(), &|| body.clone(), deadline)
            .await
    }

    /// Like [`MetaLink::call`], but builds the body anew for each attempt. A mutation must keep its session,
    /// request number and operation.
    ///
    /// # Errors
    /// The error in the reply. `Configuration` if the handshake failed with every metaserver. `OtherServer` if
    /// no metaserver was ever reached and other servers respond at their addresses. At the deadline:
    /// `UnknownOutcome` for a mutation that may have been applied, `Overloaded` if every attempt was refused
    /// as overloaded, and otherwise `Unreachable`.
    #[inline(never)]
    pub fn call_with<'a>(
        &'a self,
        credentials: Credentials<'a>,
        body: &'a (dyn Fn() -> MetaBody + Sync),
        deadline: Instant,
    ) -> BoxFuture<'a, Result<MetaReply>> {
        Box::pin(async move {
            let mut policy = RetryPolicy::new(Instant::now(), deadline);
            let mut backoff = BACKOFF;
            let mut overload_backoff = OVERLOAD_BACKOFF;
            let mut first = Some(body());
            // A mutation has taken its share before its request number.
            let reader = credentials
                .act_as
                .filter(|_| matches!(first, Some(MetaBody::Read(_))));
            let _share = self.window.take_share(reader, deadline).await?;
            let _place = match &first {
                Some(MetaBody::Read(_) | MetaBody::Mutate { .. } | MetaBody::WaitForLock(_)) => {
                    Some(self.window.enter(deadline).await?)
                }
                _ => None,
            };
            let mut pending = self.cache.begin_request();
            // A restore ends all sessions, and the reply that opens the next one reports it. So this check keeps
            // mutations out of a later incarnation, and the one after each attempt does so for reads.
            self.check_not_restored(credentials.incarnation)?;
            loop {
                let request = MetaRequest {
                    shard: self.shard,
                    seen: self.seen(),
                    act_as: credentials.act_as.or(self.default_caller.get()).cloned(),
                    opened: credentials.opened.to_vec(),
                    body: first.take().unwrap_or_else(body),
                };
                let peer = self.leader();
                let sent_at = Instant::now();
                let timeout = policy.attempt_timeout(sent_at);
                let result = self.attempt(&peer, &request, timeout, &mut pending).await;
                // Only the leader can tell whether the restored state contains a mutation that was in flight.
                let is_mutation = matches!(request.body, MetaBody::Mutate { .. });
                if !is_mutation {
                    self.check_not_restored(credentials.incarnation)?;
                }
                let (replied, error) = match result {
                    Ok(Ok(reply)) => return Ok(reply),
                    Ok(Err(error)) => (true, error),
                    Err(error) => (false, error),
                };
                let attempt = Attempt {
                    server: peer.server,
                    error: &error,
                    replied,
                    sent_at,
                    duration: sent_at.elapsed(),
                    is_mutation,
                };
                match self.handle_failure(&mut policy, &peer, &attempt) {
                    Step::RetryNow => {}
                    Step::BackOff => {
                        let pause = sleep_about(policy.take_load_pause(Instant::now()));
                        let backoff = match error.code {
                            Code::Overloaded => &mut overload_backoff,
                            _ => &mut backoff,
                        };
                        Box::pin(async { tokio::join!(pause, backoff.wait(deadline)) }).await;
                    }
                    Step::GiveUp(failure) => {
                        return Err(Box::pin(self.explain(failure, &policy, &peer, error)).await);
                    }
                }
            }
        })
    }

    /// Sends the request once and updates the cache. The outer error means that no reply arrived.
    async fn attempt(
        &self,
        peer: &Peer,
        request: &MetaRequest,
        timeout: Duration,
        pending: &mut PendingRequest<'_>,
    ) -> Result<Result<MetaReply>> {
        let generation = self.cache.generation();
        let was_sent = pending.is_sent;
        pending.handle_sent(&request.body);
        let answer = tokio::select! {
            biased;
            answer = self.transport.meta(peer, request, timeout) => answer,
            leader = self.failover(peer, probe_delay(&request.body)) => Err(abandoned(peer, &leader)),
        };
        let answer = answer.and_then(|answer| self.check_incarnation(peer, answer));
        if let Ok(answer) = &answer {
            self.record_reply(answer);
            if !matches!(&answer.result, Err(error) if is_retryable(error.code)) {
                self.cache.handle_reply(generation, &request.body, answer);
                pending.is_sent = false;
            }
        }
        let result = answer.map(|answer| answer.result);
        let is_served = match &result {
            Ok(Err(error)) => error.code == Code::Overloaded,
            other => other.is_ok(),
        };
        if is_served && let Ok(mut served) = self.served.lock() {
            *served = Some((peer.server, Instant::now()));
        }
        if matches!(&result, Ok(Err(error)) | Err(error) if error.code == Code::Overloaded) {
            // An overloaded server has not executed this attempt.
            pending.is_sent = was_sent;
        }
        result
    }

    /// Applies the policy's decision on a failed attempt, and returns the next step.
    fn handle_failure(&self, policy: &mut RetryPolicy, peer: &Peer, attempt: &Attempt<'_>) -> Step {
        let reached = self.reached.load(Ordering::Relaxed);
        let decision = policy.handle_failure(attempt, self.tracker.borrow().servers(), reached);
        let switch_server = match decision {
            Decision::Fail(failure) => return Step::GiveUp(failure),
            Decision::Retry { switch_server } => switch_server,
        };
        let error = attempt.error;
        tracing::debug!(server = %peer.server, %error, "metaserver request failed");
        let warning = || match (
            policy.unreachable_leader(),
            self.shard,
            policy.is_leaderless(),
        ) {
            (Some(Peer { server, address }), ShardId::FIRST, _) => format!(
                "cannot reach the leader, metaserver {server} at {address}, although its followers respond"
            ),
            (Some(Peer { server, address }), shard, _) => format!(
                "cannot reach the leader of shard {shard}, metaserver {server} at {address}, although its followers respond"
            ),
            (_, ShardId::FIRST, true) => format!("waiting for a metaserver leader ({error})"),
            (_, ShardId::FIRST, false) => format!("waiting for a metaserver to respond ({error})"),
            (_, shard, _) => format!("waiting for the leader of shard {shard} ({error})"),
        };
        self.stall_warning
            .warn(policy.started_at(), policy.give_up_at(), warning);
        if switch_server && !self.is_merely_slow(attempt) {
            self.advance(peer, redirect_target(error));
        }
        policy.next_step(Instant::now(), self.tracker.borrow().servers().len())
    }

    /// Whether an attempt waited in vain for a server that kept serving other requests.
    fn is_merely_slow(&self, attempt: &Attempt<'_>) -> bool {
        let served = self.served.lock().ok().and_then(|served| *served);
        let is_recent = |(server, at): (ServerId, Instant)| {
            server == attempt.server && at.elapsed() < SERVED_WITHIN
        };
        !attempt.replied && attempt.duration > SERVED_WITHIN && served.is_some_and(is_recent)
    }

    /// Builds the error for a request whose last attempt, at `peer`, failed with `last`.
    async fn explain(
        &self,
        failure: Failure,
        policy: &RetryPolicy,
        peer: &Peer,
        last: Error,
    ) -> Error {
        let waited = policy.started_at().elapsed().as_secs();
        let text = match failure.reason {
            Reason::Permanent => return last,
            Reason::Refused => return last.context(format!("refused for {waited} s")),
            Reason::InDoubt => last.text,
            Reason::WrongServer => format!("{last}; {CLIENT_FILE_ADVICE}"),
            Reason::NoLeader if self.shard != ShardId::FIRST => format!(
                "shard {} has not answered for {waited} s: {last}; 'quarry shard status' shows its metaservers",
                self.shard
            ),
            Reason::NoLeader => {
                let transport = Arc::clone(&self.transport);
                let diagnosis = Diagnosis::over(transport, self.servers()).await;
                diagnosis.unreachable_leader().unwrap_or_else(|| {
                    format!(
                        "the metaservers have had no leader for {waited} s: {}",
                        diagnosis.verdict()
                    )
                })
            }
            Reason::NoReply => {
                let mut text = format!(
                    "the cluster is unreachable: no metaserver answered within {waited} s ({} attempts, the last to metaserver {} at {}): {last}",
                    policy.attempts(),
                    peer.server,
                    peer.address
                );
                for (server, reason) in policy.rejected() {
                    if *server != peer.server {
                        text.push_str(&format!("; metaserver {server}: {reason}"));
                    }
                }
                let network = "if it is running, 'quarry doctor' tests the network path";
                format!("{text}; {START_ADVICE}, or {CLIENT_FILE_ADVICE}; {network}")
            }
        };
        Error::new(failure.code, text)
    }

    /// Rejects the reply of a metaserver that a restore has replaced. Only a leader's epoch is current.
    fn check_incarnation(&self, peer: &Peer, answer: MetaAnswer) -> Result<MetaAnswer> {
        let is_redirect = matches!(&answer.result, Err(error) if error.code == Code::NotLeader);
        let is_current = answer.epoch.incarnation() >= self.incarnation();
        if is_current || is_redirect || answer.epoch == Epoch::ZERO {
            return Ok(answer);
        }
        let text = format!(
            "a restore of the metadata has replaced metaserver {} at {}",
            peer.server, peer.address
        );
        Err(Error::new(Code::OtherServer, text))
    }

    fn record_reply(&self, answer: &MetaAnswer) {
        self.reached.store(true, Ordering::Relaxed);
        self.seen.fetch_max(answer.version.0, Ordering::Relaxed);
        self.newest_epoch.send_if_modified(|newest| {
            let newer = answer.epoch > *newest;
            *newest = answer.epoch.max(*newest);
            newer
        });
    }

    fn advance(&self, failed: &Peer, redirect: Option<Peer>) {
        self.tracker
            .send_if_modified(|tracker| tracker.advance(failed, redirect));
    }

    /// Returns the server to use instead of a slow `peer`, once another request has moved on from it or the
    /// other metaservers report a different leader. Cancel-safe.
    async fn failover(&self, peer: &Peer, probe_delay: Duration) -> Peer {
        let probing = async {
            tokio::time::sleep(probe_delay).await;
            // Boxed, so that the future of every request does not carry its state.
            Box::pin(self.probe_for_leader(peer)).await
        };
        tokio::select! {
            biased;
            () = self.leader_changed(peer) => self.leader(),
            leader = probing => {
                self.advance(peer, Some(leader.clone()));
                leader
            }
        }
    }

    /// Polls the other metaservers until one reports a leader other than `peer`.
    async fn probe_for_leader(&self, peer: &Peer) -> Peer {
        // Requests that wait for this lock learn the result through the tracker.
        let _probing = self.probing.lock().await;
        let mut probes = JoinSet::new();
        let mut pending = BTreeSet::new();
        let began = Instant::now();
        let mut due = tokio::time::interval(PROBE_INTERVAL);
        due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                Some(Ok((server, leader))) = probes.join_next() => {
                    pending.remove(&server);
                    if let Some(leader) = leader {
                        return leader;
                    }
                }
                _ = due.tick() => {
                    for other in self.servers() {
                        if other.server != peer.server && pending.insert(other.server) {
                            let transport = Arc::clone(&self.transport);
                            probes.spawn(ask_for_leader(transport, self.shard, other, peer.clone(), began));
                        }
                    }
                }
            }
        }
    }
}

/// Asks `server` for a leader other than `slow`. Returns the server's id and that leader, or none after a [`load_pause`].
async fn ask_for_leader(
    transport: Arc<dyn Transport>,
    shard: ShardId,
    server: Peer,
    slow: Peer,
    began: Instant,
) -> (ServerId, Option<Peer>) {
    let request = MetaRequest {
        shard,
        seen: Version(0),
        act_as: None,
        opened: Vec::new(),
        body: MetaLink::leader_check(),
    };
    let sent_at = Instant::now();
    let answer = transport.meta(&server, &request, PROBE_TIMEOUT).await;
    let reply_time = match &answer {
        Ok(_) => sent_at.elapsed(),
        Err(error) if error.code == Code::Overloaded => Duration::MAX,
        Err(_) => Duration::ZERO,
    };
    let leader = answer.ok().and_then(|answer| match answer.result {
        Ok(_) => Some(server.clone()),
        // Every metaserver is a member of the first shard. For another shard, a redirect may be only a hint.
        Err(error) => redirect_target(&error).filter(|_| shard == ShardId::FIRST),
    });
    let leader = leader.filter(|leader| *leader != slow);
    if leader.is_none() {
        sleep_about(load_pause(reply_time, began.elapsed())).await;
    }
    (server.server, leader)
}

/// Sleeps for half to all of `pause`, so that clients do not retry in step.
async fn sleep_about(pause: Duration) {
    tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
}

fn abandoned(peer: &Peer, leader: &Peer) -> Error {
    let text = format!(
        "stopped waiting for metaserver {} at {} because metaserver {} is the leader",
        peer.server, peer.address, leader.server
    );
    Error::new(Code::Disconnected, text)
}
