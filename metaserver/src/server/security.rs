//! Keeps a metaserver from starting with a replaced certificate authority (CA), or on storage that the cluster refuses.

use super::Setup;
use quarry_common::encryption::check_encrypted;
use quarry_common::identity::PeerName;
use quarry_common::ids::{Epoch, ServerId};
use quarry_common::net::{Dial, Endpoint, MetaCall};
use quarry_common::wire::Revision;
use quarry_common::wire::meta::account::{AccountOp, AccountReply, Switch};
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::{AdminOp, MetaBody, MetaReply};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::{accounts, authority, map_state};
use quarry_metaserver_store::KvRead;
use std::time::Duration;
use tokio::task::JoinSet;

/// How long a metaserver without state waits for the leader's setting. The founders of a cluster get no reply, so they
/// wait less.
const JOINING_WAIT: Duration = Duration::from_secs(3);
const FOUNDING_WAIT: Duration = Duration::from_millis(100);

pub(super) async fn check(setup: &Setup, endpoint: &Endpoint, state: &dyn KvRead) -> Result<()> {
    if authority::replaced_at(state)? > setup.authority.replaced_at() {
        let text = "the cluster's CA was replaced, but this metaserver has an earlier one: install the current \
                    authority.pem, and issue its identity again with 'quarry cert issue'";
        return Err(Error::new(Code::Configuration, text));
    }
    let encrypted = setup
        .paths()
        .iter()
        .try_for_each(|path| check_encrypted(path));
    let is_new = map_state::epoch(state)? == Epoch::ZERO;
    let is_required = if is_new && encrypted.is_err() {
        ask_members(setup, endpoint).await
    } else {
        accounts::is_on(state, Switch::RequireEncryption)?
    };
    if is_required { encrypted } else { Ok(()) }
}

/// Whether the cluster requires encryption. Without a reply the metaserver starts, and `quarry status` reports it.
async fn ask_members(setup: &Setup, endpoint: &Endpoint) -> bool {
    let dial = Dial::new(endpoint.offering(Revision::LATEST));
    let wait = if setup.seed.is_some() { FOUNDING_WAIT } else { JOINING_WAIT };
    let mut asking = JoinSet::new();
    let is_other = |(id, _): &(ServerId, String)| *id != setup.server;
    for (id, address) in setup.first_replica().members.into_iter().filter(is_other) {
        let name = PeerName::metaserver(setup.identity.name().cluster, id);
        asking.spawn(tokio::time::timeout(
            wait,
            Box::pin(ask(dial.clone(), name, address)),
        ));
    }
    while let Some(reply) = asking.join_next().await {
        if let Ok(Ok(Some(is_required))) = reply {
            return is_required;
        }
    }
    false
}

async fn ask(dial: Dial, name: PeerName, address: String) -> Option<bool> {
    let op = AdminOp::Account(AccountOp::Switch(Switch::RequireEncryption));
    let peer = dial.get(&name, &address).await.ok()?;
    match MetaCall::of(MetaBody::Admin(op))
        .send(&peer, JOINING_WAIT)
        .await
        .ok()?
        .result
    {
        Ok(MetaReply::Admin(AdminReply::Account(AccountReply::Switch(on)))) => Some(on),
        _ => None,
    }
}
