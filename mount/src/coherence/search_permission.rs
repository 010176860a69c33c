//! The right to search a directory, in the mount of a user who may not search all.
//!
//! The kernel checks no permissions there, and walks along the names that it believes without asking. So it believes names only in
//! directories that the metaserver has said the user may search, and they are taken from it when that may have changed
//! ([`SEARCH_RIGHT`]).

use crate::coherence::invalidator::DentryAction;
use crate::permissions::access::AccessMask;
use crate::state::MountState;
use quarry_client::Known;
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::SEARCH_RIGHT;
use std::time::Instant;

impl MountState {
    /// Whether what is known of the names in a directory may be used without asking the metaserver.
    pub fn caches_dentries_in(&self, known: &Known, dir: InodeId) -> bool {
        self.caches_dentries()
            && (self.permissions.is_admin()
                || known.name(dir, SEARCH_RIGHT, Instant::now()).is_some())
    }

    /// Finds out whether the user may search a directory, unless that is known or would not be kept.
    ///
    /// # Errors
    /// As any read; not that it may not, which is said of each name.
    pub async fn fetch_search_permission(&self, dir: InodeId) -> Result<()> {
        let is_wanted = self.caches_dentries() && {
            let known = self.client.known();
            !self.caches_dentries_in(&known, dir) && known.watch(Instant::now()).is_some()
        };
        if is_wanted
            && let Err(error) = self
                .client
                .check_access(dir, AccessMask::SEARCH.bits())
                .await
            && error.code != Code::AccessDenied
        {
            return Err(error);
        }
        Ok(())
    }

    /// Has the names in a directory looked up again, unless the user is known to have the right still.
    ///
    /// Within a request that changes the directory this is done only after the answer, since the kernel has it locked. But it looks a
    /// directory up again whose mode it has changed, and that waits for the same.
    pub async fn recheck_search_permission(&self, dir: InodeId) {
        let Some(invalidator) = self.invalidator.get().filter(|_| self.caches_dentries()) else {
            return;
        };
        let names: Vec<_> = {
            let (known, parent) = (self.client.known(), self.inodes.number(dir));
            if self.caches_dentries_in(&known, dir) {
                return;
            }
            known
                .names_in(dir)
                .map(|name| (parent, name.to_vec()))
                .collect()
        };
        if !names.is_empty() {
            invalidator
                .invalidate_dentries_in(self, dir, names, DentryAction::Expire)
                .await;
        }
    }
}
