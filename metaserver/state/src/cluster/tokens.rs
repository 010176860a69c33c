//! The expiry times of renewable delegation tokens. A token without a record is cancelled.
//!
//! | Key in `system` | Record |
//! | --- | --- |
//! | `token/`, end of life (8), uid (4), serial (4) | its expiry |
//! | `token_count/`, uid (4) | the number of the user's tokens |

use crate::engine::txn::{Txn, load};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::NumberRecord;
use quarry_common::wire::meta::gateway::{TokenChange, TokenId};
use quarry_common::{Code, Result};
use quarry_metaserver_store::{Family, KvRead};
use std::ops::ControlFlow;

const PREFIX: &[u8] = b"token/";

/// The tokens of one user: a job every six seconds for a week, none of them cancelled.
const USER_TOKENS_MAX: u64 = 100_000;

/// The limit on the expired tokens that each new token deletes, so that no worker is needed.
const PURGED_MAX: usize = 16;

fn key(id: TokenId) -> Vec<u8> {
    [
        PREFIX,
        &id.ends_at.to_be_bytes(),
        &id.uid.0.to_be_bytes(),
        &id.serial.to_be_bytes(),
    ]
    .concat()
}

/// The expiry of a token in milliseconds since 1970, unless it was cancelled.
pub fn expiry(state: &dyn KvRead, id: TokenId) -> Result<Option<u64>> {
    Ok(load::<NumberRecord>(state, Family::System, &key(id))?.map(|record| record.0))
}

/// Applies a change. Repeating one does no harm.
pub(crate) fn apply(txn: &mut Txn<'_>, id: TokenId, change: TokenChange) -> OpResult<()> {
    let key = key(id);
    let old = txn.get::<NumberRecord>(Family::System, &key)?;
    let until = match (change, old) {
        (TokenChange::Issue { until }, None) => {
            purge(txn)?;
            count(txn, &key, 1)?;
            until
        }
        (TokenChange::Renew { until }, Some(old)) => until.max(old.0),
        (TokenChange::Cancel, Some(_)) => return remove(txn, key),
        _ => return Ok(()),
    };
    txn.put(Family::System, key, &NumberRecord(until.min(id.ends_at)));
    Ok(())
}

fn remove(txn: &mut Txn<'_>, key: Vec<u8>) -> OpResult<()> {
    count(txn, &key, -1)?;
    txn.delete(Family::System, key);
    Ok(())
}

fn count(txn: &mut Txn<'_>, token_key: &[u8], change: i64) -> OpResult<()> {
    let uid = &token_key[PREFIX.len() + 8..][..4];
    let key = [b"token_count/", uid].concat();
    let NumberRecord(old) = txn.get(Family::System, &key)?.unwrap_or_default();
    match old.saturating_add_signed(change) {
        0 => txn.delete(Family::System, key),
        new @ 1..=USER_TOKENS_MAX => txn.put(Family::System, key, &NumberRecord(new)),
        _ => {
            let text = format!(
                "a user is limited to {USER_TOKENS_MAX} delegation tokens: cancel those of finished jobs"
            );
            return Err(OpError::refused(Code::Busy, text));
        }
    }
    Ok(())
}

fn purge(txn: &mut Txn<'_>) -> OpResult<()> {
    let end = [PREFIX, &(txn.time().seconds() * 1_000).to_be_bytes()].concat();
    let mut ended = Vec::new();
    txn.scan(
        Family::System,
        PREFIX,
        Some(&end),
        |key: &[u8], _: NumberRecord| {
            ended.push(key.to_vec());
            Ok(if ended.len() < PURGED_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        },
    )?;
    ended.into_iter().try_for_each(|key| remove(txn, key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::Action;
    use crate::testing::World;
    use quarry_common::ids::Uid;

    #[test]
    fn ended_and_cancelled_tokens_leave_no_record_and_cannot_be_renewed() {
        let mut world = World::in_memory();
        world.act(Action::RaiseFeatureLevel(3)).unwrap();
        let before = world.records();
        let mut change = |ends_at, change| {
            let id = TokenId {
                ends_at,
                uid: Uid(7),
                serial: 1,
            };
            world.act(Action::Token(id, change)).unwrap();
            world.records() - before
        };
        assert_eq!(change(1, TokenChange::Issue { until: 1 }), 2);
        assert_eq!(change(u64::MAX, TokenChange::Issue { until: 1 }), 2);
        assert_eq!(change(u64::MAX, TokenChange::Cancel), 0);
        assert_eq!(change(u64::MAX, TokenChange::Renew { until: 2 }), 0);
    }
}
