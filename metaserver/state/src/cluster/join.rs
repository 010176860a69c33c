//! Records spent join tokens, and numbers the servers that they enrol.
//!
//! The records are never removed: there is one per server that ever joined, and keeping them makes single use
//! independent of any clock.

use super::map_state;
use crate::engine::txn::{Txn, load};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{NumberRecord, Record};
use crate::format::reply::Reply;
use quarry_common::identity::NEW_TOKEN_ADVICE;
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::servers::ServerRole;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};

/// The key, in `servers`, of the highest id that a token has given to a dataserver.
const LAST_DATASERVER: &[u8] = b"last_dataserver";

/// A change to the join tokens.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Spends a token. Does nothing when repeated with the same claim and role.
    Redeem {
        /// The id in the token's certificate.
        token: String,
        /// Identifies the machine that asks.
        claim: [u8; 16],
        /// The role of the new server.
        role: ServerRole,
        /// Dataserver ids up to this one were issued with the cluster, and may not have registered yet.
        reserved: u32,
    },
}

/// `servers`, key `join/TOKEN`: the server that a token enrolled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRecord {
    /// The claim that it was redeemed with.
    pub claim: [u8; 16],
    /// The server's role.
    pub role: ServerRole,
    /// The server's id.
    pub id: ServerId,
}

impl Record for JoinRecord {
    const WHAT: &'static str = "the record of a join token";
}

fn key(token: &str) -> Vec<u8> {
    [b"join/", token.as_bytes()].concat()
}

/// The server that this claim has enrolled with the token; `None` if the token is unused.
///
/// # Errors
/// `NotPermitted` if another machine has used the token.
pub fn enrolled(
    state: &dyn KvRead,
    token: &str,
    claim: [u8; 16],
    role: ServerRole,
) -> Result<Option<ServerId>> {
    let record = load(state, Family::Servers, &key(token))?;
    record
        .map(|record| check_claim(&record, claim, role))
        .transpose()
}

fn check_claim(record: &JoinRecord, claim: [u8; 16], role: ServerRole) -> Result<ServerId> {
    if (record.claim, record.role) == (claim, role) {
        return Ok(record.id);
    }
    let text = format!(
        "the join token was already used, by {} {}: each token enrols one server; {NEW_TOKEN_ADVICE}",
        record.role, record.id
    );
    Err(Error::new(Code::NotPermitted, text))
}

/// Applies a change.
pub fn apply(txn: &mut Txn<'_>, change: Change) -> OpResult<()> {
    let Change::Redeem {
        token,
        claim,
        role,
        reserved,
    } = change;
    if let Some(record) = txn.get(Family::Servers, &key(&token))? {
        check_claim(&record, claim, role).map_err(OpError::Refused)?;
        return Ok(());
    }
    let id = match role {
        ServerRole::Dataserver => number_dataserver(txn, reserved)?,
        ServerRole::Metaserver => match map_state::number_metaserver(txn)? {
            Reply::Metaserver(id) => id,
            _ => return Err(OpError::Broken(Error::bug("a new metaserver got no id"))),
        },
    };
    txn.put(
        Family::Servers,
        key(&token),
        &JoinRecord { claim, role, id },
    );
    Ok(())
}

/// Leaves the next `count` dataserver ids unused.
pub(crate) fn skip_dataservers(txn: &mut Txn<'_>, count: u32) -> OpResult<()> {
    let first = number_dataserver(txn, 0)?;
    number_dataserver(txn, first.0.saturating_add(count).saturating_sub(2)).map(drop)
}

fn number_dataserver(txn: &mut Txn<'_>, reserved: u32) -> OpResult<ServerId> {
    let topology = map_state::topology(txn)?;
    let registered = topology.servers.keys().next_back().map_or(0, |id| id.0);
    let removed = map_state::retirement::removed_servers(txn.state()).map_err(OpError::Broken)?;
    let registered = registered.max(removed.last().map_or(0, |id| id.0));
    let enrolled: Option<NumberRecord> = txn.get(Family::Servers, LAST_DATASERVER)?;
    let next = u64::from(registered.max(reserved)).max(enrolled.unwrap_or_default().0) + 1;
    let id = u32::try_from(next)
        .map_err(|_| OpError::refused(Code::ClusterFull, "all dataserver ids are used up"))?;
    txn.put(
        Family::Servers,
        LAST_DATASERVER.to_vec(),
        &NumberRecord(next),
    );
    Ok(ServerId(id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::Action;
    use crate::testing::World;

    fn redeem(world: &mut World, token: &str, claim: u8, role: ServerRole) -> Result<ServerId> {
        world.act(Action::Join(Change::Redeem {
            token: token.to_owned(),
            claim: [claim; 16],
            role,
            reserved: 40,
        }))?;
        Ok(enrolled(&*world.kv, token, [claim; 16], role)?.unwrap())
    }

    #[test]
    fn a_token_enrols_one_server_however_often_it_asks() {
        let mut world = World::in_memory();
        let id = redeem(&mut world, "a", 1, ServerRole::Dataserver).unwrap();
        assert_eq!(redeem(&mut world, "a", 1, ServerRole::Dataserver), Ok(id));
        for (claim, role) in [(2, ServerRole::Dataserver), (1, ServerRole::Metaserver)] {
            let error = redeem(&mut world, "a", claim, role).unwrap_err();
            assert_eq!(error.code, Code::NotPermitted);
        }
    }

    #[test]
    fn ids_skip_dataservers_that_have_not_registered_yet() {
        let mut world = World::in_memory();
        let ids =
            ["a", "b"].map(|token| redeem(&mut world, token, 1, ServerRole::Dataserver).unwrap());
        assert_eq!(ids, [ServerId(41), ServerId(42)]);
    }
}
