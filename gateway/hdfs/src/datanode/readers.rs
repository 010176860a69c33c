//! Shares a file's reader, and so its extents, among the reads of one user. Each random read of a client is an operation
//! of its own, and would otherwise ask the metaserver.

use quarry_client::Reader;
use quarry_common::Result;
use quarry_common::ids::{InodeId, Uid, Version};
use quarry_common::sync::lock;
use quarry_common::task;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// All readers are dropped this often. Their extents expire as soon, and they would keep deleted files alive.
const KEPT_FOR: Duration = Duration::from_secs(2);

/// Further readers are not shared.
const READERS_MAX: usize = 1_024;

/// The cache key of a shared reader.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct OpenFile {
    pub uid: Uid,
    pub inode: InodeId,
    pub snapshot: Option<(InodeId, Version)>,
    /// The version of the contents when the client opened the file. A client that opens it after a write gets a new reader.
    pub version: Version,
}

/// The readers of recently read files.
#[derive(Default)]
pub(super) struct Readers(Arc<Mutex<HashMap<OpenFile, Arc<Reader>>>>);

impl Readers {
    /// Returns the reader of `file`, or else that of `open`.
    pub fn get(
        &self,
        file: OpenFile,
        open: impl FnOnce() -> Result<Reader>,
    ) -> Result<Arc<Reader>> {
        let mut readers = lock(&self.0);
        if let Some(reader) = readers.get(&file) {
            return Ok(reader.clone());
        }
        let reader = Arc::new(open()?);
        if readers.is_empty() {
            let all = Arc::clone(&self.0);
            task::spawn(async move {
                tokio::time::sleep(KEPT_FOR).await;
                let _expired = std::mem::take(&mut *lock(&all));
            });
        }
        if readers.len() < READERS_MAX {
            readers.insert(file, reader.clone());
        }
        Ok(reader)
    }
}
