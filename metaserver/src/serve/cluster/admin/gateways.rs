//! The leader's soft state about gateways: which are running, and when each lease holder was last heard from.
//!
//! A new leader knows neither. Gateways announce themselves again within seconds, and holders count as heard from at
//! the start of the term.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::identity::Role;
use quarry_common::ids::{KeyNumber, Uid};
use quarry_common::sync::lock;
use quarry_common::token::Key;
use quarry_common::version::Feature;
use quarry_common::wire::meta::gateway::{ClientSettings, Turn};
use quarry_common::wire::meta::object::S3_PROTOCOL;
use quarry_common::wire::meta::{Caller, GatewayInfo, GatewayOp, GatewayReply, LABEL_LEN_MAX};
use quarry_common::{Code, Error, Result, codec};
use quarry_metaserver_state::cluster::{accounts, tokens};
use quarry_metaserver_state::engine::callers;
use quarry_metaserver_state::machine::command::Action;
use std::collections::{BTreeMap, HashMap};
use std::sync::MutexGuard;
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

/// A gateway is listed for this long after its last announcement.
const LISTED_FOR: Duration = Duration::from_secs(10);

const GATEWAYS_MAX: usize = 10_000;

/// Holders that have been silent for this long are forgotten, and then count as silent for at least as long.
const HOLDER_KEPT_FOR: Duration = Duration::from_secs(3_600);

const HOLDERS_MAX: usize = 1_000_000;

/// The interval between scans for silent holders.
const PRUNE_EVERY: Duration = Duration::from_secs(60);

/// The live gateways and lease holders.
#[derive(Debug, Default)]
pub(in crate::serve::cluster) struct Gateways {
    announced: BTreeMap<GatewayInfo, Instant>,
    published: BTreeMap<GatewayInfo, ClientSettings>,
    renewed: HashMap<(Uid, String), Instant>,
    /// When the silent holders are next removed.
    prune_at: Option<Instant>,
    /// The latest turns, by the user and the hash of the work.
    turns: HashMap<(String, u64), LatestTurn>,
}

#[derive(Debug)]
struct LatestTurn {
    holder: u64,
    begun: Instant,
    until: Instant,
}

impl Gateways {
    fn drop_silent(&mut self, now: Instant) {
        self.announced
            .retain(|_, at| now.duration_since(*at) < LISTED_FOR);
        self.published
            .retain(|gateway, _| self.announced.contains_key(gateway));
    }

    fn list(&mut self, now: Instant) -> GatewayReply {
        self.drop_silent(now);
        GatewayReply::Gateways(self.announced.keys().cloned().collect())
    }

    fn announce(&mut self, gateway: GatewayInfo, now: Instant) -> GatewayReply {
        let is_known = self.announced.contains_key(&gateway);
        if !is_known {
            self.drop_silent(now);
        }
        if is_known || self.announced.len() < GATEWAYS_MAX {
            self.announced.insert(gateway.clone(), now);
        }
        // S3 gateways have no use for each other's addresses.
        if gateway.protocol == S3_PROTOCOL {
            GatewayReply::Gateways(vec![gateway])
        } else {
            self.list(now)
        }
    }

    /// Returns whether the caller has the turn. Each user has its own, because users differ in whom they may act as.
    fn take_turn(&mut self, user: &str, turn: &Turn, now: Instant) -> bool {
        let millis = |count: u32| Duration::from_millis(count.into());
        let key = (user.to_owned(), xxh3_64(&turn.work));
        let begun = match self.turns.get(&key) {
            Some(last) if last.holder == turn.holder => last.begun,
            Some(last) if now < last.until.max(last.begun + millis(turn.spacing_ms)) => {
                return false;
            }
            _ => now,
        };
        if self.turns.len() >= GATEWAYS_MAX {
            self.turns.clear();
        }
        let holder = turn.holder;
        let until = now + millis(turn.lease_ms);
        self.turns.insert(
            key,
            LatestTurn {
                holder,
                begun,
                until,
            },
        );
        true
    }

    /// How long a holder is known to have been silent. Its renewals before this term went to another leader.
    fn silence(&self, holder: &(Uid, String), leads_for: Duration, now: Instant) -> Duration {
        let renewed = self.renewed.get(holder);
        renewed.map_or(leads_for, |at| now.duration_since(*at).min(leads_for))
    }

    fn renew(&mut self, holder: (Uid, String), now: Instant) -> Result<()> {
        if self.prune_at.is_none_or(|at| now >= at) {
            self.renewed
                .retain(|_, at| now.duration_since(*at) < HOLDER_KEPT_FOR);
            self.prune_at = Some(now + PRUNE_EVERY);
        }
        if self.renewed.len() >= HOLDERS_MAX && !self.renewed.contains_key(&holder) {
            let text = format!("more than {HOLDERS_MAX} lease holders were active within an hour");
            return Err(Error::new(Code::TooBig, text));
        }
        self.renewed.insert(holder, now);
        Ok(())
    }
}

fn check_labels(labels: &[&str]) -> Result<()> {
    if labels.iter().all(|label| label.len() <= LABEL_LEN_MAX) {
        Ok(())
    } else {
        Err(Error::new(
            Code::Invalid,
            format!("a name is limited to {LABEL_LEN_MAX} bytes"),
        ))
    }
}

impl ClusterService {
    fn gateways(&self) -> MutexGuard<'_, Gateways> {
        lock(&self.state.gateways)
    }

    pub(super) async fn gateway(&self, peer: &Peer, op: GatewayOp) -> Result<GatewayReply> {
        self.consensus.read_barrier().await?;
        self.require(Feature::Gateways, "a gateway")?;
        match &op {
            GatewayOp::List | GatewayOp::Published => drop(self.caller(peer, None, &[])?),
            GatewayOp::Sign { user, .. } if user == peer.user()? => {
                drop(self.caller(peer, None, &[])?)
            }
            _ => self.check_gateway(peer)?,
        }
        let now = Instant::now();
        match op {
            GatewayOp::Announce(gateway) => {
                check_labels(&[&gateway.protocol, &gateway.address, &gateway.host])?;
                Ok(self.gateways().announce(gateway, now))
            }
            GatewayOp::Turn(turn) => {
                let has_turn = self.gateways().take_turn(peer.user()?, &turn, now);
                Ok(GatewayReply::Turn(has_turn))
            }
            GatewayOp::Withdraw(gateway) => {
                let mut gateways = self.gateways();
                gateways.announced.remove(&gateway);
                Ok(gateways.list(now))
            }
            GatewayOp::List => Ok(self.gateways().list(now)),
            GatewayOp::Renew { uid, holder } => {
                check_labels(&[&holder])?;
                self.gateways().renew((uid, holder), now)?;
                Ok(GatewayReply::Done)
            }
            GatewayOp::Idle(lease) => {
                let leads_for = self.health().listens_for(now);
                let silent = self
                    .gateways()
                    .silence(&(lease.uid, lease.holder), leads_for, now);
                let idle = silent.min(self.clock.now().since(lease.acquired_at));
                Ok(GatewayReply::Idle {
                    milliseconds: idle.as_millis() as u64,
                })
            }
            GatewayOp::Publish(gateway, settings) => {
                check_labels(&[&settings.principal, &settings.protection, &settings.url])?;
                let mut gateways = self.gateways();
                if gateways.announced.contains_key(&gateway) {
                    gateways.published.insert(gateway, settings);
                }
                Ok(GatewayReply::Done)
            }
            GatewayOp::Published => {
                let mut gateways = self.gateways();
                gateways.drop_silent(now);
                Ok(GatewayReply::Published(Vec::from_iter(
                    gateways.published.clone(),
                )))
            }
            GatewayOp::Token(id, change) => {
                self.require(Feature::RenewableTokens, "a renewable delegation token")?;
                if let Some(change) = change {
                    self.propose(Default::default(), Action::Token(id, change))
                        .await?;
                }
                tokens::expiry(&*self.kv, id).map(GatewayReply::Expiry)
            }
            GatewayOp::Refused(refusal) => {
                self.audit_gateway_refusal(peer, refusal).await;
                Ok(GatewayReply::Done)
            }
            GatewayOp::SetRedundancy(caller, dir, policy) => {
                let caller = self.caller(peer, Some(caller), &[])?;
                let change = Box::pin(self.policy_change(&caller, dir, policy)).await?;
                self.propose(Default::default(), Action::Policies(change))
                    .await?;
                Ok(GatewayReply::Done)
            }
            GatewayOp::Secret => Ok(GatewayReply::Secret(
                self.capability_key()?.derive(b"gateway secret"),
            )),
            GatewayOp::Sign { user, message } => self
                .sign_for(peer, &user, &message)
                .map(GatewayReply::Secret),
        }
    }

    fn sign_for(&self, peer: &Peer, name: &str, message: &[u8]) -> Result<[u8; 32]> {
        let view = self.kv.view();
        let Some(user) = callers::user(&*view, name)? else {
            return Err(Error::new(
                Code::NotFound,
                format!("there is no user {name:?}"),
            ));
        };
        if name != peer.user()? {
            // A gateway gets no token for a user whom it may not act as.
            let other = Caller {
                uid: user.uid,
                gids: user.gids.clone(),
                superuser: user.admin,
                opened: Vec::new(),
            };
            self.caller(peer, Some(other), &[])?;
        }
        let revoked = accounts::last_revoked(&*view, Role::User, name)?;
        let key = Key {
            number: KeyNumber(0),
            secret: self.authority.secret("gateway signatures"),
        };
        Ok(key.derive(&codec::encode(&(name, user.uid, revoked, message))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_is_not_silent_for_longer_than_the_leader_has_led() {
        let (mut gateways, holder) = (Gateways::default(), (Uid(1), "writer".to_owned()));
        let (start, secs) = (Instant::now(), Duration::from_secs);
        let now = start + secs(600);
        assert_eq!(gateways.silence(&holder, secs(2), now), secs(2));
        gateways.renew(holder.clone(), start).unwrap();
        assert_eq!(gateways.silence(&holder, secs(2), now), secs(2));
        assert_eq!(gateways.silence(&holder, secs(900), now), secs(600));
    }

    #[test]
    fn the_reply_to_an_s3_gateway_does_not_grow_with_their_number() {
        let (mut gateways, now) = (Gateways::default(), Instant::now());
        for number in 0..100 {
            let own = GatewayInfo {
                protocol: S3_PROTOCOL.to_owned(),
                address: String::new(),
                host: format!("host-{number}"),
            };
            assert_eq!(
                gateways.announce(own.clone(), now),
                GatewayReply::Gateways(vec![own])
            );
        }
        assert!(matches!(gateways.list(now), GatewayReply::Gateways(all) if all.len() == 100));
    }

    #[test]
    fn turns_do_not_overlap_and_keep_their_spacing() {
        let (mut gateways, start) = (Gateways::default(), Instant::now());
        for (at, user, work, holder, spacing_ms, lease_ms, expected) in [
            (0, "a", "/", 1, 0, 10, true),
            (1, "a", "/", 2, 0, 10, false),
            (1, "b", "/", 2, 0, 10, true),
            (1, "a", "/other", 2, 0, 10, true),
            (9, "a", "/", 1, 99, 10, true),
            (15, "a", "/", 2, 0, 10, false),
            (16, "a", "/", 1, 99, 0, true),
            (17, "a", "/", 2, 99, 10, false),
            (17, "a", "/", 2, 16, 10, true),
            // The holder has died.
            (27, "a", "/", 3, 0, 10, true),
        ] {
            let turn = Turn {
                work: work.into(),
                holder,
                spacing_ms,
                lease_ms,
            };
            let now = start + Duration::from_millis(at);
            assert_eq!(gateways.take_turn(user, &turn, now), expected, "at {at}");
        }
    }
}
