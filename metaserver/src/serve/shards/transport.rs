//! Delivers a call to the leader of a shard: directly if it is in this process, and otherwise over QUIC.
//!
//! A shard finds another's leader by pinging all metaservers, so it depends on neither shard 0 nor the shard table.

use super::Call;
use crate::serve::ShardService;
use crate::shards::link::Unordered;
use bytes::Bytes;
use quarry_common::identity::PeerName;
use quarry_common::ids::{ServerId, ShardId, Version};
use quarry_common::limits::SHARDS_MAX;
use quarry_common::net::MetaCall;
use quarry_common::sync::lock;
use quarry_common::wire::meta::{MetaBody, MetaReply, MetaRequest, no_leader_reason};
use quarry_common::{Code, Error, Result, codec};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// A call gives up if no leader answers a ping for this long. An election takes about a second.
const SEARCH_MAX: Duration = Duration::from_secs(3);

/// When a reply is this late, the caller checks whether the shard has another leader.
const LATE_AFTER: Duration = Duration::from_millis(300);

/// How long a round of pings waits for silent metaservers.
const PING_TIMEOUT: Duration = Duration::from_millis(300);

/// The pause between rounds of pings, and before a call is sent again.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// The last known leader of each shard.
#[derive(Default)]
pub(super) struct Routes(Mutex<BTreeMap<ShardId, Arc<Route>>>);

#[derive(Default)]
struct Route {
    /// The metaserver that last answered as the leader.
    leader: watch::Sender<Option<(ServerId, Arc<str>)>>,
    /// Held by the one caller that pings for all.
    search: tokio::sync::Mutex<()>,
    /// The reason that a member gave for having no leader.
    obstacle: Mutex<Option<String>>,
}

/// Whether an error says that the call did not reach a leader, or that the leader was deposed meanwhile.
fn is_about_the_leader(error: &Error) -> bool {
    matches!(
        error.code,
        Code::NotLeader | Code::Disconnected | Code::Stopping
    )
}

impl ShardService {
    /// Sends `call` until the leader of `to` has answered, for at most `limit`.
    ///
    /// # Errors
    /// The leader's own, or `Unreachable`.
    pub(super) async fn exchange(&self, to: ShardId, call: Call, limit: Duration) -> Result<Bytes> {
        if to.0 >= SHARDS_MAX {
            return Err(Error::new(Code::Stale, format!("there is no shard {to}")));
        }
        let route = Arc::clone(lock(&self.shards.routes.0).entry(to).or_default());
        let delivering = Box::pin(self.deliver(to, &route, &call, limit));
        if let Ok(Some(reply)) = timeout(limit, delivering).await {
            return reply;
        }
        let obstacle = lock(&route.obstacle).clone();
        let advice = obstacle.unwrap_or_else(|| "see 'quarry shard status'".to_owned());
        let text = format!("shard {to} has no leader that answers: {advice}");
        Err(Error::new(Code::Unreachable, text))
    }

    /// Returns `None` if no leader was found.
    async fn deliver(
        &self,
        to: ShardId,
        route: &Route,
        call: &Call,
        limit: Duration,
    ) -> Option<Result<Bytes>> {
        loop {
            let leader = timeout(SEARCH_MAX, self.find_leader(to, route, None)).await;
            let (id, address) = leader.ok()?;
            let replaced = async {
                sleep(LATE_AFTER).await;
                self.find_leader(to, route, Some(id)).await
            };
            let answer = tokio::select! {
                biased;
                answer = self.call_server(to, id, &address, call, limit) => answer,
                _ = replaced => continue,
            };
            match answer {
                Ok(Err(error)) if !is_about_the_leader(&error) => return Some(Err(error)),
                Ok(Ok(reply)) => return Some(Ok(reply)),
                Ok(Err(error)) | Err(error) => {
                    tracing::debug!(shard = %to, metaserver = %id, %error, "a call to a shard failed");
                }
            }
            let forget = |known: &mut Option<(ServerId, Arc<str>)>| {
                known.take_if(|(known, _)| *known == id).is_some()
            };
            route.leader.send_if_modified(forget);
            sleep(RETRY_AFTER).await;
        }
    }

    /// Waits until a metaserver other than `except` is known as the leader.
    async fn find_leader(
        &self,
        to: ShardId,
        route: &Route,
        except: Option<ServerId>,
    ) -> (ServerId, Arc<str>) {
        let mut changes = route.leader.subscribe();
        loop {
            let known = changes.borrow_and_update().clone();
            if let Some(leader) = known.filter(|(id, _)| Some(*id) != except) {
                return leader;
            }
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = Box::pin(self.search(to, route)) => {}
            }
        }
    }

    /// Pings all metaservers in rounds and records the one that leads, until it is dropped.
    async fn search(&self, to: ShardId, route: &Route) {
        let _alone = route.search.lock().await;
        loop {
            let metaservers = self.known_metaservers();
            let ping = Call::Ping;
            let mut pings = Vec::new();
            for server in &metaservers {
                let sent = self.call_server(to, server.id, &server.address, &ping, PING_TIMEOUT);
                pings.push(timeout(PING_TIMEOUT, sent));
            }
            let mut pings = Unordered::new(pings);
            let mut obstacle = None;
            while let Some((index, answer)) = pings.completed().await {
                match answer {
                    Ok(Ok(Ok(_))) => {
                        let server = &metaservers[index];
                        let found = Some((server.id, Arc::<str>::from(server.address.as_str())));
                        route.leader.send_if_modified(|known| {
                            std::mem::replace(known, found.clone()) != found
                        });
                        obstacle = None;
                        break;
                    }
                    Ok(Ok(Err(error))) => {
                        obstacle = obstacle.or(no_leader_reason(&error).map(str::to_owned));
                    }
                    Ok(Err(_)) | Err(_) => {}
                }
            }
            drop(pings);
            *lock(&route.obstacle) = obstacle;
            sleep(RETRY_AFTER).await;
        }
    }

    /// Sends a call to one metaserver. The outer error says that no reply arrived.
    async fn call_server(
        &self,
        to: ShardId,
        server: ServerId,
        address: &str,
        call: &Call,
        limit: Duration,
    ) -> Result<Result<Bytes>> {
        if server == self.own_id()? {
            return Ok(match self.replica(to) {
                Some(replica) => replica.answer_call(call.clone()).await,
                None if to == self.shard() => self.answer_call(call.clone()).await,
                None => Err(self.not_hosted(to)),
            });
        }
        let request = MetaCall::new(&MetaRequest {
            shard: to,
            seen: Version::default(),
            act_as: None,
            opened: Vec::new(),
            body: MetaBody::Shard(codec::encode(call).into()),
        });
        let name = PeerName::metaserver(self.identity.name().cluster, server);
        let peer = self.dial.get(&name, address).await?;
        Ok(match request.send(&peer, limit).await?.result {
            Ok(MetaReply::Shard(reply)) => Ok(reply),
            Ok(_) => Err(Error::malformed("a shard sent an unexpected reply")),
            Err(error) => Err(error),
        })
    }
}
