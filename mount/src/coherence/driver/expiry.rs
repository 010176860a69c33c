//! Whether the kernel can expire a dentry (`FUSE_HAS_EXPIRE_ONLY`, Linux 6.2).
//!
//! An older kernel ignores the flag in the notification and removes the dentry. That detaches the
//! mounts below it and makes `getcwd` fail there. On such a kernel the mount gives every dentry a
//! TTL of zero, so the kernel revalidates it on each use, and never sends a dentry notification.

use fuser::{INodeNo, InitFlags, KernelConfig, Notifier};
use std::ffi::OsStr;

/// For tests: makes a newer kernel behave like one that cannot expire dentries.
fn emulates_old_kernel() -> bool {
    quarry_common::test_hooks::value("NO_EXPIRE_ONLY").is_some()
}

/// Whether the kernel can expire dentries without removing them.
pub fn can_expire(config: &KernelConfig) -> bool {
    let capabilities = config.capabilities();
    capabilities.contains(InitFlags::FUSE_HAS_EXPIRE_ONLY) && !emulates_old_kernel()
}

/// Removes a dentry, or makes the kernel revalidate it on its next use. Requires [`can_expire`].
pub fn expire(kernel: &Notifier, dir: INodeNo, name: &OsStr, removes: bool) -> std::io::Result<()> {
    if removes || emulates_old_kernel() {
        return kernel.inval_entry(dir, name);
    }
    kernel.expire_entry(dir, name)
}
