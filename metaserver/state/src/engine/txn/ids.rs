//! Allocates inode and chunk ids.

use super::Txn;
use crate::format::keys::SystemKey;
use crate::format::op_error::{OpError, OpResult};
use crate::format::refusal::Refusal;
use quarry_common::Code;
use quarry_common::ids::{ChunkId, InodeId, Slot};

/// The first inode sequence number that is allocated. Lower ones are reserved for the root and other special
/// directories.
pub const FIRST_INODE_SEQUENCE: u64 = 16;

/// The limit on the inode ids that one command reserves.
const RESERVED_MAX: u32 = 1 << 20;

impl Txn<'_> {
    /// Reserves inode ids of this shard for transactions, and returns the first. An id that is never used is skipped.
    pub(crate) fn reserve_inode_ids(&mut self, count: u32) -> OpResult<InodeId> {
        if !(1..=RESERVED_MAX).contains(&count) {
            let text = format!("invalid number of inode ids {count}: expected 1 to {RESERVED_MAX}");
            return Err(OpError::refused(Code::Invalid, text));
        }
        self.new_inode_ids(self.shard().slot(), count)
    }

    /// A new inode id of a slot, or the one that the current step of a batch names.
    pub fn new_inode_id(&mut self, slot: Slot) -> OpResult<InodeId> {
        match self.preset.as_mut().and_then(|(_, inode)| inode.take()) {
            Some(inode) => Ok(inode),
            None => self.new_inode_ids(slot, 1),
        }
    }

    /// New inode ids of a slot: the first of `count`.
    pub(crate) fn new_inode_ids(&mut self, slot: Slot, count: u32) -> OpResult<InodeId> {
        let key = SystemKey::NextInode(slot);
        let sequence = self.number(key)?.max(FIRST_INODE_SEQUENCE);
        self.check_sequence(sequence, u64::from(count), Refusal::InodeIdsUsedUp)?;
        self.set_number(key, sequence + u64::from(count));
        Ok(InodeId::new(slot, sequence))
    }

    /// New chunk ids of a slot: the first of `count`.
    pub fn new_chunk_ids(&mut self, slot: Slot, count: u32) -> OpResult<ChunkId> {
        let key = SystemKey::NextChunk(slot);
        let sequence = self.number(key)?.max(1);
        self.check_sequence(sequence, u64::from(count), Refusal::ChunkIdsUsedUp)?;
        self.set_number(key, sequence + u64::from(count));
        Ok(ChunkId::new(slot, sequence))
    }

    fn check_sequence(&self, sequence: u64, count: u64, used_up: Refusal) -> OpResult<()> {
        if sequence.saturating_add(count) >= 1 << 48 {
            return Err(used_up.into());
        }
        Ok(())
    }
}
