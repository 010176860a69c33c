//! Access times, for callers that serve reads themselves, such as a mount.

use crate::client::Client;
use crate::meta::atime::ReadTimes;
use quarry_common::ids::InodeId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::Attr;

impl Client {
    /// Starts tracking the access time of an inode that is about to be read. Pass the result to [`Client::note_read`].
    pub fn begin_read(&self, attr: &Attr) -> ReadTimes {
        ReadTimes::new(attr, self.atime(attr))
    }

    /// Records a read that happens now. `changed_at` is the time of the inode's last change, if the caller knows of one
    /// since [`Client::begin_read`].
    ///
    /// Returns whether the read changes the access time under the relatime rule. The metaserver applies the rule again.
    pub fn note_read(&self, times: &ReadTimes, changed_at: Option<Nanos>) -> bool {
        self.context
            .shared
            .access_times
            .record_read(times, changed_at, &self.context.act_as)
    }

    /// Records a single read of a live inode, if access times are enabled.
    pub(crate) fn note_read_of(&self, attr: &Attr) {
        if self.context.snapshot_view.is_none() && self.context.shared.options.access_times {
            self.note_read(&self.begin_read(attr), None);
        }
    }

    /// Records a read of an inode whose attributes the caller does not have.
    pub fn note_read_inode(&self, inode: InodeId) {
        let access_times = &self.context.shared.access_times;
        let act_as = &self.context.act_as;
        access_times.record(inode, Nanos::now(), act_as.clone());
    }

    /// Returns the access time of an inode, including this client's reads that `attr` does not reflect yet.
    pub fn atime(&self, attr: &Attr) -> Nanos {
        let recorded = self.context.shared.access_times.recorded(attr);
        let recorded = recorded.filter(|_| self.context.snapshot_view.is_none());
        recorded.unwrap_or(attr.atime)
    }
}
