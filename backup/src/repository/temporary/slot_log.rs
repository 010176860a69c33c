//! Keeps the blob lists of many packs in bounded memory.

use super::scratch::Scratch;
use crate::format::ids::BlobId;
use crate::format::pack::Slot;
use quarry_common::error::Result;

/// Bytes kept in memory: about 100,000 slots.
const BUFFER_LEN: usize = if cfg!(test) { 1 << 10 } else { 4 << 20 };

/// A blob id and two lengths.
const SLOT_LEN: usize = 40;

/// The position of one pack's blob list in a [`SlotLog`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SlotRange {
    offset: u64,
    /// Number of blobs.
    pub(crate) count: usize,
    /// The total stored length of the pack's blobs.
    pub(crate) stored_len: u64,
}

/// Blob lists, appended one after another.
pub(crate) struct SlotLog(Scratch);

impl Default for SlotLog {
    fn default() -> SlotLog {
        SlotLog(Scratch::new(BUFFER_LEN))
    }
}

impl SlotLog {
    pub(crate) fn append(&mut self, slots: &[Slot]) -> Result<SlotRange> {
        let offset = self.0.len();
        for slot in slots {
            self.0.append(&slot.id.0)?;
            self.0.append(&slot.len.to_le_bytes())?;
            self.0.append(&slot.stored_len.to_le_bytes())?;
        }
        Ok(SlotRange {
            offset,
            count: slots.len(),
            stored_len: slots.iter().map(|slot| u64::from(slot.stored_len)).sum(),
        })
    }

    pub(crate) fn read(&self, range: SlotRange) -> Result<Vec<Slot>> {
        let bytes = self.0.read(range.offset, range.count * SLOT_LEN)?;
        let slots = bytes.as_chunks::<SLOT_LEN>().0.iter().map(|slot| {
            let mut id = BlobId([0; 32]);
            id.0.copy_from_slice(&slot[..32]);
            let (numbers, _) = slot[32..].as_chunks::<4>();
            Slot {
                id,
                len: u32::from_le_bytes(numbers[0]),
                stored_len: u32::from_le_bytes(numbers[1]),
            }
        });
        Ok(slots.collect())
    }

    /// Bytes of memory held.
    #[cfg(test)]
    pub(crate) fn resident(&self) -> usize {
        self.0.resident()
    }
}
