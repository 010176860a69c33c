//! Records what a crash would lose, so that the next process can report it.
//!
//! A risk is recorded after a write or a lock has succeeded and before its reply. It is removed when a check under the
//! same mutex finds that it no longer exists.

use super::entry::{Entry, FileKey, Risk};
use super::store::Record;
use crate::fs::open::OpenFile;
use crate::state::MountState;
use quarry_client::SharedFile;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};

/// The risks of a mount.
#[derive(Default)]
pub struct Risks {
    files: Mutex<HashMap<(FileKey, Risk), Marked>>,
    unreported: Mutex<HashMap<InodeId, Record>>,
}

struct Marked {
    /// The file at risk. The weak reference also keeps its key from being reused.
    file: Weak<SharedFile>,
    /// The file's count of failed appends that need no report any more.
    reported_losses: u64,
    record: Record,
}

impl Marked {
    fn note_lock_session(&self, file: &SharedFile) {
        let session = file.lock_session().filter(|_| file.check().is_ok());
        self.record
            .counter()
            .store(session.unwrap_or_default().0, Ordering::Relaxed);
    }
}

/// The key of a file in this process's entries.
pub fn key_of(file: &Arc<SharedFile>) -> FileKey {
    Arc::as_ptr(file) as FileKey
}

impl MountState {
    /// Records that a file has locks or uncommitted writes.
    pub fn mark_risk(&self, open: &OpenFile, risk: Risk) {
        let file = &open.file;
        let (mut files, key) = (lock(&self.restart.risks.files), key_of(file));
        let marked = files.entry((key, risk)).or_insert_with(|| Marked {
            file: Arc::downgrade(file),
            reported_losses: open.reported_losses.load(Ordering::Relaxed),
            record: self.restart.store.add(&Entry::Risk(key, risk)),
        });
        if risk == Risk::Locks {
            marked.note_lock_session(file);
        }
    }

    /// The open files whose writes may not be durable, including those that have lost some.
    pub fn written_files(&self) -> Vec<Arc<SharedFile>> {
        let files = lock(&self.restart.risks.files);
        let written = files.iter().filter(|((_, risk), _)| *risk == Risk::Writes);
        written
            .filter_map(|(_, marked)| marked.file.upgrade())
            .collect()
    }

    fn has_risk(&self, risk: Risk, marked: &Marked) -> bool {
        marked.file.upgrade().is_some_and(|file| match risk {
            Risk::Locks => {
                let remains = file.has_locks() || file.check().is_err();
                if remains {
                    // They may have moved to another session.
                    marked.note_lock_session(&file);
                }
                remains
            }
            Risk::Writes => !file.is_durable() || file.appended_losses() != marked.reported_losses,
        })
    }

    /// Removes the risks that a file no longer has.
    pub fn settle(&self, open: &OpenFile) {
        let file = &open.file;
        let reported_losses = open.reported_losses.load(Ordering::Relaxed);
        let mut files = lock(&self.restart.risks.files);
        for risk in [Risk::Writes, Risk::Locks] {
            let key = (key_of(file), risk);
            if let Some(marked) = files.get_mut(&key) {
                marked.reported_losses = marked.reported_losses.max(reported_losses);
                if !self.has_risk(risk, marked) {
                    files.remove(&key);
                }
            }
        }
    }

    /// Removes all risks that have ended in the background.
    pub fn settle_all(&self) {
        lock(&self.restart.risks.files).retain(|(_, risk), marked| self.has_risk(*risk, marked));
    }

    /// Makes the next fsync(2) of a file fail, also through a new descriptor. A database writes through one descriptor
    /// and syncs through another.
    pub fn mark_unreported(&self, inode: InodeId) {
        let record = self.restart.store.add(&Entry::Unreported(inode));
        lock(&self.restart.risks.unreported).insert(inode, record);
    }

    /// Returns whether a file has lost writes that no call has reported, once.
    pub fn take_unreported(&self, inode: InodeId) -> bool {
        lock(&self.restart.risks.unreported)
            .remove(&inode)
            .is_some()
    }
}
