//! A set of entries in shared memory, which stays readable if the process is killed at any moment.
//!
//! The memory is a sparse file of segments. A segment is a series of slots, or one buffer for reading requests. A slot
//! is a header word, a counter word and an encoded entry. The header has the slot's length in its upper half and the
//! entry's length in its lower half, which is zero while the slot is free or being filled.

use super::entry::Entry;
use quarry_common::codec;
use quarry_common::error::{Code, Error, Result};
use quarry_common::sync::lock;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, memfd_create};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Seek;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::{io, ptr, slice};

/// The length of a segment, which must hold the longest entry: three pages of a listing with the longest names.
const SEGMENT_LEN: usize = 4 << 20;

const WORD_LEN: usize = size_of::<u64>();

/// The offset of the entry in a slot.
const ENTRY_AT: usize = 2 * WORD_LEN;

/// The memory of an entry of this length is freed with it. Otherwise each size of slot would keep its peak.
const FREED_LEN_MIN: usize = 16 << 10;

/// The first word of a segment that is a buffer.
const BUFFER: u64 = u64::MAX;

/// Set on a file that lacks entries, because it could not grow.
const INCOMPLETE: SealFlags = SealFlags::GROW;

/// The entries of this process.
#[derive(Debug)]
pub struct Store {
    file: File,
    slots: Mutex<Slots>,
}

/// The addresses of the mapped memory.
#[derive(Debug, Default)]
struct Slots {
    segments: Vec<usize>,
    unused: std::ops::Range<usize>,
    /// Free slots by their length.
    free: BTreeMap<usize, Vec<usize>>,
}

/// An entry in the store, which is removed when this is dropped.
#[derive(Debug)]
pub struct Record {
    store: Arc<Store>,
    address: usize,
}

/// Memory into which the kernel copies requests. Unless it starts with zeros, it counts as an [`Entry::Request`].
pub struct Buffer {
    _store: Arc<Store>,
    address: usize,
}

fn new_file() -> io::Result<File> {
    Ok(memfd_create(
        "quarry-mount",
        MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING,
    )?
    .into())
}

impl Store {
    /// Creates an empty store.
    pub fn new() -> io::Result<Arc<Store>> {
        Ok(Arc::new(Store {
            file: new_file()?,
            slots: Mutex::default(),
        }))
    }

    /// Opens the store of a process that no longer changes it.
    pub fn open(file: &File) -> io::Result<Arc<Store>> {
        let store = Store {
            file: file.try_clone()?,
            slots: Mutex::default(),
        };
        for _ in 0..file.metadata()?.len() / SEGMENT_LEN as u64 {
            store.map_segment(&mut lock(&store.slots), libc::MAP_SHARED);
        }
        Ok(Arc::new(store))
    }

    /// The record of a [`Slot`] in a store from [`Store::open`]. Call this once for a slot.
    pub fn record_at(self: &Arc<Self>, offset: usize) -> Record {
        let address = lock(&self.slots).segments[offset / SEGMENT_LEN] + offset % SEGMENT_LEN;
        let store = self.clone();
        Record { store, address }
    }

    fn add_segment(&self, slots: &mut Slots) -> usize {
        let len = (slots.segments.len() + 1) * SEGMENT_LEN;
        let mut flags = libc::MAP_SHARED;
        if let Err(error) = self.file.set_len(len as u64) {
            tracing::warn!(
                "no other process can continue this mount: cannot extend its shared memory: {error}"
            );
            fcntl_add_seals(&self.file, INCOMPLETE).ok();
            flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        }
        self.map_segment(slots, flags)
    }

    fn map_segment(&self, slots: &mut Slots, flags: i32) -> usize {
        let offset = slots.segments.len() * SEGMENT_LEN;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let file = self.file.as_raw_fd();
        // SAFETY: the kernel chooses an unused address.
        let mapped = unsafe {
            libc::mmap(
                ptr::null_mut(),
                SEGMENT_LEN,
                access,
                flags,
                file,
                offset as _,
            )
        };
        assert!(mapped != libc::MAP_FAILED, "out of memory");
        slots.segments.push(mapped as usize);
        mapped as usize
    }

    /// Adds an entry with a counter of zero.
    pub fn add(self: &Arc<Self>, entry: &Entry) -> Record {
        let bytes = codec::encode(entry);
        let slot_len = (ENTRY_AT + bytes.len()).next_power_of_two();
        assert!(slot_len <= SEGMENT_LEN, "an entry fits in a segment");
        let mut slots = lock(&self.slots);
        let free = slots.free.get_mut(&slot_len).and_then(Vec::pop);
        let address = free.unwrap_or_else(|| {
            if slots.unused.len() < slot_len {
                let segment = self.add_segment(&mut slots);
                slots.unused = segment..segment + SEGMENT_LEN;
            }
            slots.unused.start += slot_len;
            slots.unused.start - slot_len
        });
        let store = self.clone();
        let record = Record { store, address };
        record.counter().store(0, Ordering::Relaxed);
        // SAFETY: the slot is mapped, long enough, and belongs to this record alone.
        unsafe {
            ptr::copy_nonoverlapping(bytes.as_ptr(), (address + ENTRY_AT) as *mut u8, bytes.len())
        };
        // Still under the lock: a slot without a header would hide those after it.
        let header = (slot_len as u64) << 32 | bytes.len() as u64;
        record.word(0).store(header, Ordering::Release);
        record
    }

    /// Adds a buffer, which is never reused.
    pub fn add_buffer(self: &Arc<Self>) -> Buffer {
        let address = self.add_segment(&mut lock(&self.slots));
        // SAFETY: the segment is new, mapped and aligned.
        unsafe { ptr::write(address as *mut u64, BUFFER) };
        let _store = self.clone();
        Buffer { _store, address }
    }

    /// A consistent copy for [`read_all`].
    pub fn copy(&self) -> io::Result<File> {
        let mut copy = new_file()?;
        let _slots = lock(&self.slots);
        (&self.file).rewind()?;
        io::copy(&mut &self.file, &mut copy)?;
        fcntl_add_seals(&copy, fcntl_get_seals(&self.file)? & INCOMPLETE)?;
        Ok(copy)
    }
}

impl AsFd for Store {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        for address in &lock(&self.slots).segments {
            // SAFETY: every record and buffer holds the store, so none is left.
            unsafe { libc::munmap(*address as *mut _, SEGMENT_LEN) };
        }
    }
}

impl Record {
    fn word(&self, index: usize) -> &AtomicU64 {
        // SAFETY: a slot starts with two aligned words, which stay mapped and are only accessed atomically.
        unsafe { AtomicU64::from_ptr((self.address + index * WORD_LEN) as *mut u64) }
    }

    /// A number that is stored with the entry, and can change.
    pub fn counter(&self) -> &AtomicU64 {
        self.word(1)
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let mut slots = lock(&self.store.slots);
        let header = self.word(0).fetch_and(u64::MAX << 32, Ordering::SeqCst);
        if header as u32 as usize >= FREED_LEN_MIN {
            // SAFETY: this call has no preconditions.
            let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
            let start = (self.address + ENTRY_AT).next_multiple_of(page);
            let end = (self.address + (header >> 32) as usize) / page * page;
            // SAFETY: these pages lie within the slot and after its header. A failure only keeps them.
            unsafe {
                libc::madvise(
                    start as *mut _,
                    end.saturating_sub(start),
                    libc::MADV_REMOVE,
                )
            };
        }
        let free = slots.free.entry((header >> 32) as usize).or_default();
        free.push(self.address);
    }
}

impl Buffer {
    /// The memory, aligned to a word.
    pub fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: the rest of the segment stays mapped, and belongs to this buffer alone.
        unsafe {
            slice::from_raw_parts_mut((self.address + WORD_LEN) as *mut u8, SEGMENT_LEN - WORD_LEN)
        }
    }
}

/// Reads the entries and counters of a store that does not change meanwhile.
///
/// # Errors
/// The store is incomplete, or has an entry of a later release.
pub fn read_all(file: &File) -> Result<Vec<(Entry, u64)>> {
    let slots = read_slots(file)?.into_iter();
    Ok(slots.map(|slot| (slot.entry, slot.counter)).collect())
}

/// An entry that was read from a store.
pub struct Slot {
    pub entry: Entry,
    counter: u64,
    /// The entry's offset in the store's file.
    pub offset: usize,
}

/// Like [`read_all`], with the places of the entries.
pub fn read_slots(file: &File) -> Result<Vec<Slot>> {
    let failed =
        |error: io::Error| Error::new(Code::Io, format!("cannot read the mount's state: {error}"));
    if fcntl_get_seals(file).is_ok_and(|seals| seals.contains(INCOMPLETE)) {
        return Err(failed(io::Error::other(
            "it exceeded the limit on file sizes",
        )));
    }
    let word = |bytes: &[u8], at: usize| Some(u64::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
    let mut entries = Vec::new();
    let mut segment = vec![0; SEGMENT_LEN];
    for offset in (0..file.metadata().map_err(failed)?.len()).step_by(SEGMENT_LEN) {
        file.read_exact_at(&mut segment, offset).map_err(failed)?;
        let slot = |entry, counter, at: usize| Slot {
            entry,
            counter,
            offset: offset as usize + at,
        };
        if word(&segment, 0) == Some(BUFFER) {
            let request = crate::fuse::pending::saved_part(&segment[WORD_LEN..]);
            entries.extend(request.map(|request| slot(Entry::Request(request.to_vec()), 0, 0)));
            continue;
        }
        let mut at = 0;
        while let (Some(header @ 1..), Some(counter)) =
            (word(&segment, at), word(&segment, at + WORD_LEN))
        {
            let bytes = &segment[at + ENTRY_AT..][..header as u32 as usize];
            if !bytes.is_empty() {
                entries.push(slot(
                    codec::decode("the mount's state", bytes)?,
                    counter,
                    at,
                ));
            }
            at += (header >> 32) as usize;
        }
    }
    Ok(entries)
}

/// A record for tests that need one.
#[cfg(test)]
pub fn any_record() -> Record {
    static STORE: std::sync::LazyLock<Arc<Store>> =
        std::sync::LazyLock::new(|| Store::new().unwrap());
    STORE.add(&Entry::Request(Vec::new()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::InodeId;

    #[test]
    fn a_reader_finds_exactly_the_live_entries_and_free_slots_are_reused() {
        let store = Store::new().unwrap();
        let _empty = store.add_buffer();
        let add = |number: u64| {
            let record = store.add(&Entry::Name(
                InodeId(number),
                vec![7; number as usize % 256],
            ));
            record.counter().store(number, Ordering::Relaxed);
            record
        };
        let mut records: Vec<_> = (0..40_000).map(add).collect();
        let len = store.file.metadata().unwrap().len();
        assert!(len > 2 * SEGMENT_LEN as u64);
        records.drain(..30_000);
        records.extend((0..20_000).map(add));
        assert_eq!(store.file.metadata().unwrap().len(), len);
        let mut found = read_all(&store.copy().unwrap()).unwrap();
        found.sort_by_key(|(_, counter)| *counter);
        assert!(
            found
                .iter()
                .map(|(_, counter)| *counter)
                .eq((0..20_000).chain(30_000..40_000))
        );
        for (entry, number) in found {
            assert!(
                matches!(entry, Entry::Name(dir, name) if dir.0 == number && name == vec![7; number as usize % 256])
            );
        }
    }
}
