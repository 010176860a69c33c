//! Quotas: limits on the [usage](crate::engine::usage) of a directory.
//!
//! A command is checked once, after it has run, on its net effect. That covers every operation that changes usage, and
//! lets a list replace files within a full quota. A shard without quotas checks nothing.
//!
//! Shadows copy the quota of their directory. Each shard enforces its [`Share`] of the limit on its own part of a
//! tree, or the whole limit below feature level 3. A transaction across shards is checked when it is prepared. It locks
//! the directories whose quota it uses until it commits, so the commit needs no check.

mod allowance;
mod enforce;
mod record;
mod shares;
#[cfg(test)]
mod tests;

pub(crate) use allowance::{grant_allowance, growth};
pub(crate) use enforce::{begin, check, check_link, check_part, check_so_far, deferral, demands};
pub(crate) use record::{ancestry, any, indexed_after, path_of, store};
pub use shares::Share;
pub(crate) use shares::revoke as revoke_shares;

use crate::engine::audit::{Target, Value};
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::format::refusal::Subject;
use crate::namespace::subtrees;
use quarry_common::Code;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::quota::QuotaChange;

/// Changes the quota of a directory of this shard. Only a superuser may.
pub(crate) fn set(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    dir: InodeId,
    change: QuotaChange,
) -> OpResult<()> {
    let mut record = txn.directory(dir)?;
    if !subtrees::effective(txn, actor.caller, dir)?.superuser {
        let dir = Subject::of(&record);
        let text = format!("only an administrator can change the quota of {dir}");
        return Err(OpError::refused(Code::NotPermitted, text));
    }
    let quota = record.quota().changed(change);
    store(txn, dir, &mut record, quota);
    record.ctime = txn.time();
    txn.put_inode(dir, &mut record)?;
    let fields = [
        ("bytes", Value::of(quota.bytes, Value::Number)),
        ("files", Value::of(quota.files, Value::Number)),
    ];
    txn.audit("set_quota", Target::Directory(dir), &fields);
    Ok(())
}
