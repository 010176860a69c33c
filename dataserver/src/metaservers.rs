//! Sends a dataserver's requests to the current metaserver leader.

use crate::recovery::Follower;
use quarry_common::identity::PeerName;
use quarry_common::ids::{ClusterId, ServerAddress, ServerId};
use quarry_common::net::{Dial, MetaCall};
use quarry_common::retry::LeaderTracker;
use quarry_common::sync::lock;
use quarry_common::wire::meta::{MetaAnswer, MetaBody, MetaReply};
use quarry_common::{Code, Error, Kind, Result};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A link works in at most one direction if not even an acknowledgement arrives for this long.
const ONE_WAY_AFTER: Duration = Duration::from_millis(1_500);

/// A client for the metaservers that stays with the last leader it found. Clones share their state.
#[derive(Clone)]
pub struct Metaservers {
    dial: Dial,
    cluster: ClusterId,
    tracker: Arc<Mutex<LeaderTracker>>,
    follower: Arc<Follower>,
    /// The bytes received from each metaserver, and when the first request after them was sent.
    received: Arc<Mutex<BTreeMap<ServerId, (u64, Instant)>>>,
}

impl Metaservers {
    /// Takes the configured and the previously seen addresses. If a server is listed twice, the later address is
    /// tried first.
    pub fn new(
        dial: Dial,
        cluster: ClusterId,
        addresses: impl IntoIterator<Item = (ServerId, String)>,
    ) -> Metaservers {
        let metaservers = Metaservers {
            dial,
            cluster,
            tracker: Arc::default(),
            follower: Arc::default(),
            received: Arc::default(),
        };
        let mut latest = BTreeMap::new();
        for (id, address) in addresses {
            metaservers
                .dial
                .suggest(&PeerName::metaserver(cluster, id), &address);
            latest.insert(id, address);
        }
        metaservers.learn(&latest);
        metaservers
    }

    /// The state that tracks restores of the metadata.
    pub(crate) fn follower(&self) -> &Follower {
        &self.follower
    }

    fn tracker(&self) -> MutexGuard<'_, LeaderTracker> {
        lock(&self.tracker)
    }

    /// Merges in the addresses from the cluster map. Servers that the map does not list are kept.
    pub fn learn(&self, addresses: &BTreeMap<ServerId, String>) {
        let mut tracker = self.tracker();
        for (id, address) in addresses {
            tracker.learn((*id, address).into());
            self.dial.preresolve(address);
        }
    }

    /// The ids and addresses of all known metaservers, for messages.
    pub fn named(&self) -> String {
        let mut servers = self.tracker().servers().to_vec();
        servers.sort_by_key(|known| known.server);
        let named = servers
            .iter()
            .map(|known| format!("{} at {}", known.server, known.address));
        named.collect::<Vec<_>>().join(", ")
    }

    /// Sends a request to the leader, in one pass over the metaservers. Each attempt may take `wait`.
    ///
    /// # Errors
    /// The leader's error, or `WrongRole` if this dataserver is revoked or too old. If no leader was reached, the last transient failure (`Unreachable`, `Disconnected`,
    /// `NotLeader`); a rejected connection such as `Configuration` only if no failure was transient.
    pub async fn call(&self, body: MetaBody, wait: Duration) -> Result<MetaReply> {
        let request = MetaCall::of(body);
        let mut search = self.tracker().search();
        let mut failed: Option<Error> = None;
        loop {
            let Some(peer) = search.next_server(&self.tracker()) else {
                break;
            };
            let error = match self
                .ask(&peer, &request, wait)
                .await
                .map(|answer| answer.result)
            {
                Ok(Err(error)) if is_transient(&error) => error,
                Ok(result) => {
                    self.tracker().confirm(peer.server);
                    return result;
                }
                // Revocations and the feature level are replicated, so every metaserver would say the same.
                Err(error) if error.code == Code::WrongRole => return Err(error),
                // This includes rejected handshakes: another metaserver may still accept us.
                Err(error) => error,
            };
            search.handle_failure(&mut self.tracker(), peer.server, &error);
            // Prefer a transient error, so that the caller waits for that server to come back.
            if is_transient(&error) || !failed.as_ref().is_some_and(is_transient) {
                failed = Some(error.context(format_args!("metaserver {}", peer.server)));
            }
        }
        self.tracker().forget_leader();
        Err(failed.unwrap_or_else(|| Error::new(Code::Unreachable, "no metaserver is known")))
    }

    /// Refuses to send on a link that carries nothing back. Heartbeats would keep this server up although it gets no lease
    /// and refuses writes.
    fn check_heard(&self, from: &ServerAddress, bytes: u64) -> Result<()> {
        let mut received = lock(&self.received);
        match received
            .get(&from.server)
            .filter(|(before, _)| *before == bytes)
        {
            Some((_, at)) if at.elapsed() > ONE_WAY_AFTER => {
                return Err(Error::new(
                    Code::Unreachable,
                    format!("no answer from {}", from.address),
                ));
            }
            Some(_) => {}
            None => drop(received.insert(from.server, (bytes, Instant::now()))),
        }
        Ok(())
    }

    /// Sends the request to one metaserver. An error means that no reply arrived.
    async fn ask(
        &self,
        to: &ServerAddress,
        request: &MetaCall,
        wait: Duration,
    ) -> Result<MetaAnswer> {
        let name = PeerName::metaserver(self.cluster, to.server);
        let address = &to.address;
        let asking = async {
            let peer = self.dial.get(&name, address).await?;
            self.check_heard(to, peer.connection.stats().udp_rx.bytes)?;
            self.follower.send(request, &peer, wait).await
        };
        let late = |_| {
            Err(Error::new(
                Code::Unreachable,
                format!("no answer from {address} within {wait:?}"),
            ))
        };
        tokio::time::timeout(wait, asking)
            .await
            .unwrap_or_else(late)
    }
}

/// Whether the request may succeed later or at another metaserver.
fn is_transient(error: &Error) -> bool {
    error.kind() == Kind::Unavailable
        || matches!(
            error.code,
            Code::NotLeader | Code::Disconnected | Code::Overloaded
        )
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::identity::{Authority, USER_VALID};
    use quarry_common::net::Endpoint;
    use std::time::SystemTime;

    #[tokio::test]
    async fn clones_share_what_they_learn() {
        let cluster = ClusterId([1; 16]);
        let authority = Authority::create(cluster, SystemTime::now()).unwrap();
        let name = PeerName::dataserver(cluster, ServerId(1));
        let identity = authority.issue(&name, USER_VALID, SystemTime::now());
        let endpoint = Endpoint::client(Arc::new(identity.unwrap())).unwrap();
        let ids = [1, 2, 3].map(ServerId);
        // An address without a port fails at once.
        let addresses = ids.map(|id| (id, "nowhere".to_owned()));
        let metaservers = Metaservers::new(Dial::new(endpoint), cluster, addresses);
        let clone = metaservers.clone();
        let first = || {
            let tracker = metaservers.tracker();
            tracker.search().next_server(&tracker).unwrap().server
        };
        let wait = Duration::from_secs(60);
        let failed = clone.call(MetaBody::Goodbye, wait).await.unwrap_err();
        assert_eq!(failed.code, Code::Unreachable);
        clone.learn(&BTreeMap::from([(ServerId(0), "there".to_owned())]));
        assert!(metaservers.named().starts_with("0 at there, 1 at nowhere"));
        assert_eq!(first(), ServerId(0), "all others are unresponsive");
        clone.tracker().confirm(ServerId(2));
        assert_eq!(first(), ServerId(2));
    }
}
