//! Decides how long the kernel may cache each dentry and each set of attributes.

use crate::coherence::ttl::{LEASED, SNAPSHOT_TTL, Ttl};
use crate::state::{Dentry, MountState};
use quarry_client::MetadataCache;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

impl MountState {
    /// The TTLs for a reply with these attributes and, optionally, this dentry. They are long only
    /// if the reply matches the metadata cache, which the invalidation stream covers.
    ///
    /// `cached` is the cache of the dentry's directory or, without a dentry, of the inode.
    ///
    /// Hold `cached` until the reply is written, so that a concurrent invalidation reaches the
    /// kernel after the reply.
    pub fn ttl_for(&self, cached: &MetadataCache, named: Option<Dentry<'_>>, attr: &Attr) -> Ttl {
        let number = self.inodes.number(attr.inode);
        if self.snapshots.inodes.contains(number) {
            return Ttl::of(SNAPSHOT_TTL);
        }
        if self.activity.is_suspended() || self.restart.is_draining() {
            return Ttl::NONE;
        }
        let now = Instant::now();
        let mut ttl = self.ttl;
        match cached.attr(attr.inode, now) {
            // Make the kernel ask again, and so wait for the stale dentries to be removed.
            _ if attr.kind == FileKind::Directory
                && self.kernel.directories().is_stale(attr.inode) =>
            {
                ttl.attributes = Duration::ZERO;
            }
            // The inode is in another shard than its name, so the kernel must ask for it separately.
            _ if !cached.covers(attr.inode) => ttl.attributes = Duration::ZERO,
            // The reported block count is valid only while the file may be mapped.
            Some(cached) if cached == attr && self.may_hide_data(attr) => {}
            Some(cached) if cached == attr => ttl.attributes = LEASED,
            // The attributes differ only by this mount's uncommitted writes.
            Some(cached) if cached.modified_at == attr.modified_at => {}
            // A change has overtaken this reply, or no stream would report one.
            _ if self.uses_invalidations => ttl.attributes = Duration::ZERO,
            _ => {}
        }
        if let Some(Dentry { parent, name }) = named
            && self.leases_names_in(cached, parent)
            && cached.name(parent, name, now) == Some(Some(attr.inode))
        {
            ttl.names = LEASED;
            self.note_dentry(attr.inode, Dentry { parent, name });
        }
        if let Some(cache) = &self.writeback {
            ttl.attributes = cache.ttl(attr.inode).unwrap_or(ttl.attributes);
            ttl.names = match named.and_then(|named| cache.ttl(named.parent)) {
                // Each lookup checks the search permission.
                Some(_) if !self.permissions.is_admin() => Duration::ZERO,
                lent => lent.unwrap_or(ttl.names),
            };
        }
        if named.is_some() && !self.open_retries.allows_caching(attr.inode) {
            ttl.names = Duration::ZERO;
        }
        ttl
    }

    /// Whether the kernel may cache the dentries of a directory.
    pub fn leases_names_in(&self, cached: &MetadataCache, dir: InodeId) -> bool {
        self.caches_dentries_in(cached, dir)
            && self.kernel.directories().allows_leases(dir, Instant::now())
    }

    /// Remembers a cached dentry, so that it can be expired when its inode changes or the process ends.
    pub fn note_dentry(&self, inode: InodeId, Dentry { parent, name }: Dentry<'_>) {
        self.restart.names.add(parent, name);
        if self.permissions.kernel_checks() {
            self.inodes.add_name(inode, parent, name);
        }
    }

    /// Whether the kernel may cache a negative dentry for this name.
    pub fn caches_negative(&self, cached: &MetadataCache, Dentry { parent, name }: Dentry) -> bool {
        self.leases_names_in(cached, parent)
            && cached.name(parent, name, Instant::now()) == Some(None)
            && !self.is_delegated(parent)
            && !self.restart.is_draining()
    }

    /// Records at `FUSE_INIT` whether the kernel can expire dentries.
    pub fn set_caches_dentries(&self, can_expire: bool) {
        let keeps = can_expire && self.uses_invalidations;
        self.caches_dentries.store(keeps, Ordering::Relaxed);
    }

    /// Whether the kernel caches dentries under the invalidation stream.
    pub fn caches_dentries(&self) -> bool {
        self.caches_dentries.load(Ordering::Relaxed)
    }

    /// Whether listings should carry attributes. Without dentry caching, the kernel would discard
    /// them at once.
    pub fn uses_readdirplus(&self) -> bool {
        self.caches_dentries() || self.ttl.caches_dentries()
    }
}
