//! Runs the core of each file, and carries out its actions.

use super::calls::{Calls, FileHost};
use super::{Kernel, briefly};
use crate::coherence::file::ranges::{ALL, Serial};
use crate::coherence::file::{Action, ContentVersion, Current, Event, FileState, Need};
use fuser::{INodeNo, Notifier};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Attr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

/// The kernel's copy of an inode.
#[derive(Clone)]
pub struct CachedFile {
    pub(super) kernel: Arc<Kernel>,
    pub(super) inode: InodeId,
}

impl Kernel {
    /// The kernel's copy of an inode. If it has none, all operations on it do nothing.
    pub fn file(self: &Arc<Self>, inode: InodeId) -> CachedFile {
        CachedFile {
            kernel: self.clone(),
            inode,
        }
    }

    /// The content version that these attributes describe.
    pub fn contents(&self, attr: &Attr) -> ContentVersion {
        ContentVersion {
            version: attr.data_version,
            losses: self.client.losses(),
        }
    }

    /// The state that these attributes describe.
    pub fn current(&self, attr: &Attr) -> Current {
        Current {
            contents: self.contents(attr),
            size: attr.size,
            is_appending: self.is_appending(attr.inode),
        }
    }

    fn is_appending(&self, inode: InodeId) -> bool {
        let file = self.client.shared_if_open(inode);
        file.is_some_and(|file| file.is_appending())
    }

    /// Makes the kernel's pages and size at least as new as `attr`. That continues if the caller stops waiting.
    pub async fn revalidate(self: &Arc<Self>, attr: &Attr, need: Need) {
        let current = self.current(attr);
        if self
            .inodes
            .file(attr.inode, |state| !state.is_valid(&current))
        {
            let call = self.file(attr.inode).begin();
            call.ask(|call| Event::Revalidate(call, current, need))
                .await;
        }
    }
}

impl FileHost for CachedFile {
    fn calls(&self) -> &Arc<Calls> {
        &self.kernel.calls
    }

    fn step(&self, event: Event<'_>) -> bool {
        let step = |state: &mut FileState| Some(state.step(event, Instant::now()));
        let Some(actions) = self.kernel.inodes.file(self.inode, step) else {
            return false;
        };
        actions.into_iter().for_each(|action| self.perform(action));
        true
    }
}

impl CachedFile {
    /// Writes back and drops the pages of a range. That continues if the caller stops waiting.
    pub async fn invalidate(self, range: Range<u64>) {
        self.begin()
            .ask(|call| Event::Invalidate(call, range))
            .await;
    }

    /// Revalidates the file in the background. splice(2) and page faults would not ask for its attributes.
    pub fn revalidate_later(&self) {
        self.step(Event::RevalidateLater);
    }

    /// Waits for the replies to the reads that are in flight now.
    pub async fn wait_for_reads(self) {
        self.begin().ask(Event::AwaitReads).await;
    }

    /// Invalidates the attributes, which takes no lock. A reply in flight does not restore them. Returns false if the kernel
    /// does not have the inode.
    pub fn invalidate_attrs(&self) -> bool {
        let Kernel {
            inodes, notifier, ..
        } = &*self.kernel;
        inodes.set_cached_dentry(self.inode, None);
        let number = inodes.number(self.inode);
        // After an error the mount has ended.
        notifier
            .get()
            .is_none_or(|notifier| notifier.inval_attributes(number).unwrap_or(true))
    }

    /// Like [`CachedFile::invalidate_attrs`], but with a timeout, for use during a read.
    ///
    /// The read keeps pages locked until its reply. An unmount waits for anything blocked on those pages, and the kernel
    /// accepts no notifications during an unmount.
    pub async fn invalidate_attrs_bounded(self) {
        briefly(tokio::task::spawn_blocking(move || self.invalidate_attrs())).await;
    }

    /// The attributes of the file, unless it is closed or has failed.
    pub(super) async fn fetch(&self) -> Option<Attr> {
        self.kernel
            .client
            .shared_if_open(self.inode)?
            .attr_placed()
            .await
            .ok()
    }

    fn perform(&self, action: Action) {
        let kernel = &self.kernel;
        match action {
            Action::Answer(call, verdict) => kernel.calls.answer(call, verdict),
            Action::InvalidateAttributes => {
                self.invalidate_attrs();
            }
            Action::DropPages(serial, ranges) => self.notify(serial, move |notifier, number| {
                ranges.into_iter().try_for_each(|Range { start, end }| {
                    // A length of 0 means "to the end of the file".
                    let len = if end >= ALL.end { 0 } else { end - start };
                    notifier.inval_inode(number, start as i64, len as i64)
                })
            }),
            Action::Grow(serial, Range { start, end }) => {
                self.notify(serial, move |notifier, number| {
                    notifier.grow(number, start, (end - start) as u32)
                });
            }
            Action::Fetch(serial) => {
                let file = self.clone();
                kernel.runtime.spawn(async move {
                    // The attributes can be older than a commit that ends during the request.
                    let was_appending = file.kernel.is_appending(file.inode);
                    let current = file.fetch().await.map(|attr| {
                        let mut current = file.kernel.current(&attr);
                        current.is_appending |= was_appending;
                        current
                    });
                    file.step(Event::Fetched(serial, current));
                });
            }
            Action::Probe(serial, action) => kernel.probes.perform(self, serial, action),
            Action::WakeAt(at) => {
                let file = self.clone();
                kernel.run_at(at, move || {
                    file.step(Event::Deadline);
                });
            }
        }
    }

    /// Sends a notification on a blocking thread, where it waits for locked pages.
    fn notify(
        &self,
        serial: Serial,
        send: impl FnOnce(&Notifier, INodeNo) -> std::io::Result<()> + Send + 'static,
    ) {
        let file = self.clone();
        self.kernel.runtime.spawn_blocking(move || {
            if let Some(notifier) = file.kernel.notifier.get()
                && let Err(error) = send(notifier, file.kernel.inodes.number(file.inode))
            {
                // The kernel has evicted the file, or the mount has ended.
                tracing::debug!("cannot notify the kernel of inode {}: {error}", file.inode);
            }
            file.step(Event::Notified(serial));
        });
    }
}
