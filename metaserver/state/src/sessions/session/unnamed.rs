//! The unnamed inodes that a session holds until it names them, releases them or ends.

use crate::engine::txn::Txn;
use crate::format::data_records::Present;
use crate::format::keys::{self, SessionKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::NumberRecord;
use quarry_common::Code;
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::limits::UNNAMED_FILES_MAX;
use quarry_common::version::FeatureLevel;
use quarry_metaserver_store::{Family, read_all};

/// The limit on the unnamed inodes of one session.
pub const UNNAMED_MAX: usize = UNNAMED_FILES_MAX;

/// Records that the session holds an unnamed inode.
///
/// # Errors
/// `TooManyOpenFiles` at the limit. At feature level 1 the code is `Overloaded`, as in release 0.1.0.
pub fn hold(txn: &mut Txn<'_>, session: SessionId, inode: InodeId) -> OpResult<()> {
    // Counting scans the tombstone of every inode that the session has held. The stored bound only rises, so the keys
    // are counted only when it reaches the limit.
    let bound_key = keys::session(session, SessionKey::UnnamedBound);
    let held = match txn.get::<NumberRecord>(Family::Sessions, &bound_key)? {
        Some(NumberRecord(bound)) if bound < UNNAMED_MAX as u64 => bound,
        _ => count(txn, session)?,
    };
    let is_first_level = txn.level() == FeatureLevel::V1;
    if held >= UNNAMED_MAX as u64 {
        let code = if is_first_level { Code::Overloaded } else { Code::TooManyOpenFiles };
        let text = format!(
            "the session has reached the limit of {UNNAMED_MAX} unnamed files: publish some of them first"
        );
        return Err(OpError::refused(code, text));
    }
    if !is_first_level {
        txn.put(Family::Sessions, bound_key, &NumberRecord(held + 1));
    }
    txn.put(Family::Sessions, key(session, inode), &Present);
    Ok(())
}

/// Whether the session holds this unnamed inode.
pub fn holds(txn: &Txn<'_>, session: SessionId, inode: InodeId) -> OpResult<bool> {
    let found = txn.get_bytes(Family::Sessions, &key(session, inode))?;
    Ok(found.is_some())
}

/// Records that the session no longer holds the inode. The caller gives it a name or makes it an orphan.
pub fn release(txn: &mut Txn<'_>, session: SessionId, inode: InodeId) {
    txn.delete(Family::Sessions, key(session, inode));
}

fn key(session: SessionId, inode: InodeId) -> Vec<u8> {
    keys::session(session, SessionKey::Unnamed(inode))
}

fn count(txn: &Txn<'_>, session: SessionId) -> OpResult<u64> {
    let prefix = keys::session_part_prefix(session, SessionKey::Unnamed(InodeId(0)));
    let held = read_all(txn.state(), Family::Sessions, &prefix, |_, _| Ok(()));
    Ok(held.map_err(OpError::Broken)?.len() as u64)
}
