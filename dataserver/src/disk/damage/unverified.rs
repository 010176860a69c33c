//! Chunk files that a power cut may have torn after an acknowledged flush.
//!
//! Reading them would delay the start, so the scrubber does it afterwards. The list is not stored: their acknowledged
//! bytes are intact, and the periodic scrub finds what another restart leaves unchecked.

use crate::disk::format::name::ChunkName;
use crate::disk::{Disk, OPEN_CHUNKS_MAX};
use quarry_common::sync::lock;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;
use std::time::SystemTime;

/// The most recently modified of these files, as many as can be open at once.
#[derive(Default)]
pub struct Unverified(Mutex<BTreeSet<(Option<SystemTime>, ChunkName)>>);

impl Unverified {
    /// Adds the chunk whose file is at `path`.
    pub fn add(&self, name: ChunkName, path: &Path) {
        let modified = path.metadata().and_then(|file| file.modified()).ok();
        let mut files = lock(&self.0);
        files.insert((modified, name));
        if files.len() > OPEN_CHUNKS_MAX {
            files.pop_first();
        }
    }
}

impl Disk {
    /// Takes the newest of the chunks that may be torn.
    pub(crate) fn take_unverified(&self) -> Option<ChunkName> {
        lock(&self.0.unverified.0).pop_last().map(|(_, name)| name)
    }
}
