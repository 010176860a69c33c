//! The locks that evictions have released. This is soft state of the leader.
//!
//! A client whose session has ended reacquires its locks if the files are unchanged. That is safe, but it would undo an
//! eviction, so the leader refuses it.

use super::LockRequest;
use quarry_common::ids::{InodeId, LockOwner, SessionId};
use quarry_common::limits::LOCKS_PER_SESSION_MAX;
use quarry_common::token::CertificateHash;
use quarry_common::wire::meta::{Lock, Op};
use std::collections::HashMap;

/// Beyond this many locks, the next eviction makes the leader forget the earlier ones.
const REMEMBERED_MAX: usize = 4 * LOCKS_PER_SESSION_MAX as usize;

/// The evicted session of each lock owner and file.
#[derive(Debug, Default)]
pub(crate) struct EvictedLocks(HashMap<(CertificateHash, InodeId, LockOwner), SessionId>);

impl EvictedLocks {
    /// Records the locks of a session that is being evicted.
    pub fn handle_evicted(
        &mut self,
        certificate: CertificateHash,
        session: SessionId,
        locks: &[(InodeId, Lock)],
    ) {
        if self.0.len() > REMEMBERED_MAX {
            self.0.clear();
        }
        for (inode, lock) in locks {
            self.0.insert((certificate, *inode, lock.owner), session);
        }
    }

    /// Forgets the eviction of an owner that has locked the file anew.
    pub fn handle_granted(&mut self, certificate: CertificateHash, granted: &LockRequest) {
        let key = (certificate, granted.inode, granted.lock.owner);
        if self.0.get(&key) != Some(&granted.session) {
            self.0.remove(&key);
        }
    }

    /// Whether a list of operations reacquires an evicted lock. A program's own request for a lock is never a list.
    pub fn forbids(&self, certificate: CertificateHash, list: &[Op]) -> bool {
        list.iter().any(|op| {
            matches!(op, Op::Lock { inode, lock, .. } if self.0.contains_key(&(certificate, *inode, lock.owner)))
        })
    }
}
