//! Negotiates capabilities and limits with the kernel (`FUSE_INIT`).

use crate::coherence::driver::expiry::can_expire;
use crate::state::MountState;
use fuser::{InitFlags, KernelConfig, Version};
use std::sync::atomic::Ordering;

/// The maximum size of a write request. The kernel splits longer writes.
const WRITE_LEN_MAX: u32 = 1 << 20;

/// Limit on outstanding background requests, mostly readahead. It is high because reads of
/// unavailable data wait for a long time and must not block others. The client bounds their memory.
const BACKGROUND_MAX: u16 = 1_024;

/// The protocol version of Linux 6.1. Older kernels may leave it to the file system to check who
/// can create set-group-id files.
const CHECKS_ALL_SINCE: Version = Version(7, 37);

/// The capabilities to request if the kernel has them.
///
/// `FUSE_ATOMIC_O_TRUNC` is left out: with it, open(2) truncates a running program before it fails
/// with `ETXTBSY`.
const WANTED: [InitFlags; 8] = [
    // The umask does not apply in a directory with a default ACL.
    InitFlags::FUSE_DONT_MASK,
    // libaio and io_uring keep many requests in flight. `super::write` handles the consequences.
    InitFlags::FUSE_ASYNC_DIO,
    InitFlags::FUSE_PARALLEL_DIROPS,
    // The mount clears set-id bits. Otherwise the kernel requests `security.capability` before each
    // write.
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    // A link's target never changes, and inode ids are never reused.
    InitFlags::FUSE_CACHE_SYMLINKS,
    // The cluster manages both kinds of locks.
    InitFlags::FUSE_POSIX_LOCKS,
    InitFlags::FUSE_FLOCK_LOCKS,
    // Allows mapping files that were opened for appending.
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
];

/// Requests capabilities and sets limits.
pub fn init(state: &MountState, config: &mut KernelConfig) -> std::io::Result<()> {
    let mut wanted = WANTED.to_vec();
    if state.permissions.kernel_checks() {
        // This makes the kernel check permissions itself.
        wanted.push(InitFlags::FUSE_POSIX_ACL);
        wanted.push(InitFlags::FUSE_SETXATTR_EXT);
    }
    if state.permissions.only_kernel_checks() {
        if config.kernel_abi() < CHECKS_ALL_SINCE {
            return Err(std::io::Error::other(
                "-o containers requires Linux 6.1 or newer",
            ));
        }
        // With this, the kernel sends the caller's ids only in requests that create something.
        wanted.push(InitFlags::FUSE_ALLOW_IDMAP);
    }
    if state.export.is_some() {
        wanted.push(InitFlags::FUSE_EXPORT_SUPPORT);
    }
    state.set_caches_dentries(can_expire(config));
    let can_map = config
        .capabilities()
        .contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
    state.maps_direct_files.store(can_map, Ordering::Relaxed);
    wanted.push(if state.uses_invalidations {
        InitFlags::FUSE_EXPLICIT_INVAL_DATA
    } else {
        // The kernel invalidates pages when a new size or mtime shows another client's write.
        InitFlags::FUSE_AUTO_INVAL_DATA
    });
    if state.uses_readdirplus() {
        // Not adaptive: programs that list a directory usually stat its entries.
        wanted.push(InitFlags::FUSE_DO_READDIRPLUS);
    }
    for flag in wanted {
        if config.add_capabilities(flag).is_err() {
            tracing::debug!("this kernel does not support {flag:?}");
        }
    }
    let ahead = config.set_max_readahead(WRITE_LEN_MAX);
    if let Err(nearest) = ahead.or_else(|nearest| config.set_max_readahead(nearest)) {
        tracing::warn!(
            "cannot set the kernel's readahead size: the nearest allowed value is {nearest}"
        );
    }
    let refused = |nearest: u32| {
        std::io::Error::other(format!(
            "the kernel rejected a FUSE limit: the nearest allowed value is {nearest}"
        ))
    };
    config.set_max_write(WRITE_LEN_MAX).map_err(refused)?;
    let background = config.set_max_background(BACKGROUND_MAX);
    background.map_err(|nearest| refused(nearest.into()))?;
    Ok(())
}
