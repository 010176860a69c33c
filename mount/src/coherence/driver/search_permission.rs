//! Ties dentry caching to search permission in a non-admin's mount.
//!
//! There the kernel checks no permissions and follows cached dentries without a request. So it may
//! cache dentries only in directories where the metaserver has confirmed search permission, and
//! they expire when that permission may have changed ([`SEARCH_RIGHT`]).

use crate::coherence::deadlines;
use crate::permissions::access::AccessMask;
use crate::state::MountState;
use quarry_client::MetadataCache;
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::SEARCH_RIGHT;
use std::time::Instant;

impl MountState {
    /// Whether cached dentries of `dir` may be used without asking the metaserver.
    pub fn caches_dentries_in(&self, cached: &MetadataCache, dir: InodeId) -> bool {
        self.caches_dentries()
            && (self.permissions.is_admin()
                || cached.name(dir, SEARCH_RIGHT, Instant::now()).is_some())
    }

    /// Asks whether the user may search `dir`, unless the result is cached or could not be cached.
    ///
    /// # Errors
    /// Metaserver errors, except `AccessDenied`, which each lookup reports itself.
    pub async fn fetch_search_permission(&self, dir: InodeId) -> Result<()> {
        let is_wanted = self.caches_dentries() && {
            let cached = self.client.metadata_cache_of(dir);
            !self.caches_dentries_in(&cached, dir) && cached.stream_id(Instant::now()).is_some()
        };
        let search = AccessMask::SEARCH.bits();
        if is_wanted
            && let Err(error) = self.client.check_access(dir, search).await
            && error.code != Code::AccessDenied
        {
            return Err(error);
        }
        Ok(())
    }

    /// Expires the dentries of `dir` unless the user is known to still have search permission.
    ///
    /// During a request that changes the directory, the kernel holds its lock, so the expiry runs
    /// after the reply. That is safe: the kernel looks a directory up again after changing its
    /// mode, and that lookup waits for the same expiry.
    pub async fn recheck_search_permission(&self, dir: InodeId) {
        let names = {
            let cached = self.client.metadata_cache_of(dir);
            if !self.caches_dentries() || self.caches_dentries_in(&cached, dir) {
                return;
            }
            vec![(dir, cached.names_in(dir).map(Box::from).collect())]
        };
        self.expire_and_wait(names, deadlines::ACKNOWLEDGEMENT)
            .await;
    }
}
