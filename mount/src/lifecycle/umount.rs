//! Umounting, whether or not the mount or its cluster answer.

use crate::fs::PROCESS;
use crate::lifecycle::mountpoint::{HELPER, MountEntry, mounted_at, resolved};
use quarry_common::error::{Code, Error, Result};
use rustix::mount::UnmountFlags;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// A mount that answers tells its process within this.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// A mount that was umounted still writes out what was left in mappings: it is waited for so long.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// How often it is looked whether it has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Where the kernel shows each mount of FUSE.
const CONNECTIONS: &str = "/sys/fs/fuse/connections";

/// How to umount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unmount {
    /// Out of sight at once; it ends when its last file is closed.
    pub lazy: bool,
    /// The same, and whatever waits in it or has it open fails at once: what was not synced may be lost.
    pub force: bool,
}

/// Umounts what is at a place; returns the process that still ends, if it does.
///
/// # Errors
/// Nothing of ours is there; it is in use.
pub fn unmount(place: &Path, how: Unmount) -> Result<Option<u32>> {
    let shown = place.display();
    let failed = |text: String| Error::new(Code::Configuration, text);
    let at = resolved(place).map_err(|error| failed(format!("{shown}: {error}")))?;
    let there = mounted_at(&at)
        .map_err(|error| failed(format!("cannot read /proc/self/mountinfo: {error}")))?;
    let there = match there {
        Some(there) if there.is_ours() => there,
        Some(there) => {
            return Err(failed(format!(
                "{shown}: the mounted file system is {}, not Quarry: use umount(8)",
                there.kind
            )));
        }
        None => return Err(failed(format!("{shown}: nothing is mounted there"))),
    };
    let asked = process_of(&at);
    // Who asked hangs in it, and so does whoever else waits for the cluster: that does not keep it.
    let asked_in_vain = asked.is_err();
    let how = Unmount {
        lazy: how.lazy || how.force || asked_in_vain,
        ..how
    };
    let process = asked.unwrap_or_default();
    let mut flags = UnmountFlags::empty();
    flags.set(UnmountFlags::DETACH, how.lazy);
    flags.set(UnmountFlags::FORCE, how.force);
    match rustix::mount::unmount(&at, flags) {
        Ok(()) => {}
        Err(rustix::io::Errno::PERM) => {
            if how.force {
                abort(&there)?;
            }
            unmount_by_helper(&at, how)?;
        }
        Err(rustix::io::Errno::BUSY) => {
            return Err(Error::new(
                Code::Busy,
                format!(
                    "{shown} is in use: close its open files ('fuser -vm {shown}' lists the processes), or detach it with 'quarry umount --lazy {shown}'"
                ),
            ));
        }
        Err(error) => return Err(failed(format!("cannot unmount {shown}: {error}"))),
    }
    if asked_in_vain {
        tracing::warn!(
            "{shown}: the mount or its cluster is not responding: detached it; the mount keeps trying to write unsynced data for one minute"
        );
    }
    // A lazy one may live for as long as a file is open in it.
    Ok(process.filter(|process| !how.lazy && !ends(*process)))
}

/// The mount, or its cluster, does not answer.
struct Unresponsive;

/// The process that answers for a mount, if that can be known.
fn process_of(place: &Path) -> std::result::Result<Option<u32>, Unresponsive> {
    let (send, answer) = std::sync::mpsc::channel();
    let place = place.to_owned();
    std::thread::spawn(move || {
        let name = std::ffi::OsStr::from_bytes(PROCESS);
        // Nobody may wait for it any more.
        send.send(xattr::get(place, name)).ok();
    });
    let answer = answer
        .recv_timeout(QUERY_TIMEOUT)
        .map_err(|_| Unresponsive)?;
    // One that is dead has none.
    let value = answer.ok().flatten().unwrap_or_default();
    Ok(String::from_utf8(value)
        .ok()
        .and_then(|text| text.parse().ok()))
}

/// Waits for a process to end; false if it does not.
fn ends(process: u32) -> bool {
    let begun = Instant::now();
    while is_running(process) {
        if begun.elapsed() > EXIT_TIMEOUT {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

/// One that has ended and that nobody has asked about does not run.
fn is_running(process: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat"));
    let state = stat.ok().and_then(|stat| {
        let (_, after) = stat.rsplit_once(") ")?;
        after.chars().next()
    });
    state.is_some_and(|state| state != 'Z' && state != 'X')
}

/// Cuts a mount off from the kernel, as `MNT_FORCE` does for root: who has mounted it may (Linux's filesystems/fuse.rst).
fn abort(mount: &MountEntry) -> Result<()> {
    let number = mount.device.trim_start_matches("0:");
    let switch = format!("{CONNECTIONS}/{number}/abort");
    std::fs::write(&switch, "1").map_err(|error| {
        let text = format!(
            "cannot force the unmount of {} ({switch}: {error}): omit --force, or run as root",
            mount.place.display()
        );
        Error::new(Code::NotPermitted, text)
    })
}

fn unmount_by_helper(place: &Path, how: Unmount) -> Result<()> {
    let mut command = Command::new(HELPER);
    command.arg("-u");
    if how.lazy {
        command.arg("-z");
    }
    let failed = |text: String| {
        let text = format!("cannot unmount {}: {text}", place.display());
        Error::new(Code::NotPermitted, text)
    };
    let done = command.arg("--").arg(place).output();
    let done = done.map_err(|error| failed(format!("{HELPER}: {error}")))?;
    match done.status.success() {
        true => Ok(()),
        false => Err(failed(
            String::from_utf8_lossy(&done.stderr).trim().to_owned(),
        )),
    }
}
