//! What is agreed with the kernel before its first request.

use crate::coherence::ttl::Ttl;
use crate::state::MountState;
use fuser::{InitFlags, KernelConfig, Version};
use std::sync::atomic::Ordering;

/// A write of the kernel has at most so many bytes; a longer one of a program is several.
const WRITE_LEN_MAX: u32 = 1 << 20;

/// Requests of the kernel itself, read-ahead above all, that may wait at a time. Those for bytes that nobody has now wait for long, and others
/// are not to wait for them; the client takes care of the room in memory.
const BACKGROUND_MAX: u16 = 1_024;

/// The protocol of Linux 6.1. Older ones may leave it to the file system who makes set-group-id files.
const CHECKS_ALL_SINCE: Version = Version(7, 37);

/// What the kernel is asked to do, where it can.
///
/// Not `FUSE_ATOMIC_O_TRUNC`: with it open(2) empties a program that runs, and fails with ETXTBSY only then.
const WANTED: [InitFlags; 8] = [
    // The umask does not count in a directory with a default access control list.
    InitFlags::FUSE_DONT_MASK,
    InitFlags::FUSE_ASYNC_DIO,
    InitFlags::FUSE_PARALLEL_DIROPS,
    // We clear set-id bits, else it asks for `security.capability` before each write.
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    // A target never changes, and an inode is never used again.
    InitFlags::FUSE_CACHE_SYMLINKS,
    // Locks are the cluster's. Each flag is for one kind.
    InitFlags::FUSE_POSIX_LOCKS,
    InitFlags::FUSE_FLOCK_LOCKS,
    // Files that are opened to append can be mapped as well.
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
];

/// Tells the kernel what it is to do and how much at a time.
pub fn init(state: &MountState, config: &mut KernelConfig) -> std::io::Result<()> {
    let mut wanted = WANTED.to_vec();
    if state.permissions.kernel_checks() {
        // With it the kernel checks permissions itself.
        wanted.push(InitFlags::FUSE_POSIX_ACL);
        wanted.push(InitFlags::FUSE_SETXATTR_EXT);
    }
    if state.permissions.only_kernel_checks() {
        if config.kernel_abi() < CHECKS_ALL_SINCE {
            return Err(std::io::Error::other(
                "-o containers requires Linux 6.1 or newer",
            ));
        }
        // With it the kernel tells who calls only where something is made.
        wanted.push(InitFlags::FUSE_ALLOW_IDMAP);
    }
    // Else what is mounted below a name would be taken away when it is to be looked up again.
    let can_expire = config
        .capabilities()
        .contains(InitFlags::FUSE_HAS_EXPIRE_ONLY);
    state.set_caches_dentries(can_expire);
    let can_map = config
        .capabilities()
        .contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
    state
        .is_direct
        .store(state.ttl == Ttl::NONE && can_map, Ordering::Relaxed);
    wanted.push(match state.uses_invalidations {
        true => InitFlags::FUSE_EXPLICIT_INVAL_DATA,
        // Pages go when size or time of a file show that another client wrote to it.
        false => InitFlags::FUSE_AUTO_INVAL_DATA,
    });
    if state.uses_readdirplus() {
        // Always: who lists a directory mostly looks at what is in it.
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
