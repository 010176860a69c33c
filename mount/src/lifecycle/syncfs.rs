//! Makes sync(2) wait until everything written through the mount is durable.
//!
//! Linux forwards sync(2) only to a FUSE server with a block device (`fuseblk`, since 6.18), which
//! would have to be the mount's source. However, sync(2) visits every file system. So a mount by
//! root creates a second file system that only listens for it, backed by an empty loop device and
//! attached to no directory. Both disappear with the process, however it exits.

use crate::fuse::interrupts::Interrupts;
use fuser::{
    Config, Errno, Filesystem, KernelConfig, ReplyEmpty, Request, RequestId, Session, SessionACL,
    Version,
};
use linux_raw_sys::loop_device::{
    LO_FLAGS_AUTOCLEAR, LOOP_CONFIGURE, LOOP_CTL_GET_FREE, loop_config,
};
use quarry_client::{Client, WritebackCache};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen,
};
use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The protocol version of Linux 6.18.
const SYNCFS_SINCE: Version = Version(7, 45);

/// How many loop devices to try, because another process may take a free one first.
const ATTEMPTS: u32 = 16;

/// Listens for sync(2) until dropped.
#[derive(Debug)]
pub struct SyncGuard {
    /// Releases waiting callers, because the file system cannot end while a sync(2) waits in it.
    _ending: DropGuard,
    /// Stays open until the process exits. Closing it makes the kernel wait for the listener's
    /// reply, and a process that is killed during that wait can never exit.
    _mount: ManuallyDrop<OwnedFd>,
}

struct Listener {
    client: Client,
    writeback: Option<Arc<WritebackCache>>,
    stall_timeout: Duration,
    ending: CancellationToken,
    runtime: Handle,
    interrupts: Arc<Interrupts>,
}

impl Filesystem for Listener {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> io::Result<()> {
        if config.kernel_abi() >= SYNCFS_SINCE {
            Ok(())
        } else {
            Err(rustix::io::Errno::NOSYS.into())
        }
    }

    fn interrupt(&self, _request: &Request, unique: RequestId) {
        self.interrupts.signal(unique);
    }

    fn syncfs(&self, request: &Request, reply: ReplyEmpty) {
        let mut asked = self.interrupts.begin(request.unique(), request.pid());
        let client = self.client.clone();
        let stall_timeout = self.stall_timeout;
        let writeback = self.writeback.clone();
        let ending = self.ending.clone();
        self.runtime.spawn(async move {
            let syncing = async {
                if let Some(cache) = writeback
                    && let Err(error) = cache.flush().await
                {
                    tracing::warn!("sync: {error}");
                }
                client.sync_shared(stall_timeout).await
            };
            tokio::select! {
                failed = syncing => {
                    // sync(2) cannot fail. The error goes to the processes that have the files
                    // open.
                    for (inode, error) in failed {
                        tracing::warn!("sync: inode {inode}: {error}");
                    }
                    reply.ok();
                }
                () = ending.cancelled() => reply.error(Errno::EIO),
                () = asked.is_given_up() => reply.error(Errno::EINTR),
            }
        });
    }
}

/// Makes sync(2) wait for the client's open files and queued changes, for at most `stall_timeout`
/// each. Blocks, and must be called within a runtime.
///
/// # Errors
/// The process is not root or has no loop devices, or the kernel is too old.
pub fn listen(
    client: Client,
    writeback: Option<Arc<WritebackCache>>,
    stall_timeout: Duration,
) -> io::Result<SyncGuard> {
    let requests = open("/dev/fuse")?;
    let mount = mount(&requests)?;
    let ending = CancellationToken::new();
    let listener = Listener {
        ending: ending.clone(),
        client,
        writeback,
        stall_timeout,
        runtime: Handle::current(),
        interrupts: Arc::default(),
    };
    let session = Session::from_fd(
        listener,
        requests.into(),
        SessionACL::All,
        Config::default(),
    )?;
    // The thread ends with the file system.
    session.spawn()?;
    Ok(SyncGuard {
        _ending: ending.drop_guard(),
        _mount: ManuallyDrop::new(mount),
    })
}

fn open(device: &str) -> io::Result<File> {
    File::options().read(true).write(true).open(device)
}

/// Creates the detached `fuseblk` mount.
///
/// The kernel ends such a file system with a request, which a process that is being killed never
/// answers. A file system held by a mount ends after all of the process's files are closed,
/// including `requests`. One held by the context might end earlier. So the context is closed before
/// the first request is answered; until then the kernel does not send the final one.
fn mount(requests: &File) -> io::Result<OwnedFd> {
    let context = fsopen("fuseblk", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let (path, _device) = loop_device()?;
    for (key, value) in [
        ("source", path.as_str()),
        ("fd", &requests.as_raw_fd().to_string()),
        ("rootmode", "40000"),
        ("user_id", "0"),
        ("group_id", "0"),
    ] {
        fsconfig_set_string(&context, key, value)?;
    }
    fsconfig_set_flag(&context, "allow_other")?;
    fsconfig_create(&context)?;
    Ok(fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )?)
}

/// Creates an empty loop device that is freed on its last close. Returns its path and the open
/// device.
fn loop_device() -> io::Result<(String, File)> {
    let control = open("/dev/loop-control")?;
    // losetup(8) shows the name.
    let nothing = memfd_create("quarry-sync", MemfdFlags::CLOEXEC)?;
    // SAFETY: the struct contains only integers, for which zero is valid.
    let mut config: loop_config = unsafe { std::mem::zeroed() };
    config.fd = nothing.as_raw_fd().cast_unsigned();
    config.info.lo_flags = LO_FLAGS_AUTOCLEAR as u32;
    for _ in 0..ATTEMPTS {
        // SAFETY: this call takes no argument.
        let number = checked(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE as _) })?;
        let path = format!("/dev/loop{number}");
        let device = open(&path)?;
        // SAFETY: this call only reads the `loop_config`, which outlives it.
        match checked(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE as _, &config) }) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            done => return done.map(|_| (path, device)),
        }
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

fn checked(returned: i32) -> io::Result<i32> {
    match returned {
        -1 => Err(io::Error::last_os_error()),
        number => Ok(number),
    }
}
