//! Unmounts a file system, even if the mount or its cluster is not responding.

use crate::fs::PROCESS;
use crate::fuse::device::is_connected;
use crate::lifecycle::mountpoint::{HELPER, MountEntry, mounted_at, resolved};
use crate::writeback::PROGRESS;
use quarry_common::error::{Code, Error, Result};
use rustix::mount::UnmountFlags;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// The time within which a responsive mount reports its pid.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for the mount's process, which flushes mapped files after the unmount.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// How often to check whether the process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The kernel's control directory for FUSE connections.
const CONNECTIONS: &str = "/sys/fs/fuse/connections";

/// Options for unmounting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unmount {
    /// Detach at once. The mount ends when its last file is closed.
    pub lazy: bool,
    /// Detach at once, and fail all pending calls and open files. Unsynced data may be lost.
    pub force: bool,
}

/// Unmounts a Quarry mount. Returns the pid of its process if that is still exiting.
///
/// # Errors
/// There is no Quarry mount at the path, it is in use, or `-o writeback` cannot commit its changes yet. After
/// the unmount: `-o writeback` has lost changes.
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
    let asked = query(&at, PROCESS);
    // The query hangs in the mount, like any other call that waits for the cluster. Unmount lazily
    // so that they do not keep it busy.
    let asked_in_vain = asked.is_err();
    let how = Unmount {
        lazy: how.lazy || how.force || asked_in_vain,
        ..how
    };
    let process = asked.ok().flatten().and_then(|text| text.parse().ok());
    let committed = if asked_in_vain { Ok(()) } else { commit_queue(&at, !how.lazy) };
    if let Err(error) = &committed
        && error.code == Code::Unreachable
    {
        let text = format!(
            "{shown} stays mounted, because {error}: check 'quarry status', or discard them with 'quarry umount --force {shown}'"
        );
        return Err(Error::new(error.code, text));
    }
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
            "{shown}: the mount or its cluster is not responding: detached it; unsynced data is not stored yet: the mount keeps trying for at least a minute, and logs what it loses"
        );
    }
    // After a lazy unmount, the process lives as long as any file is open.
    let left = process.filter(|process| !how.lazy && !ends(*process));
    committed.map_err(|error| error.context(format!("{shown} was unmounted")))?;
    Ok(left)
}

/// Unmounts the file system of a FUSE device, unless another has taken its place. A busy mount is
/// detached at once and ends with its last user.
pub fn unmount_own(device: impl AsFd, place: &Path, number: &str) -> std::io::Result<()> {
    if !is_connected(device) || mounted_at(place)?.is_none_or(|there| there.device != number) {
        return Ok(());
    }
    match rustix::mount::unmount(place, UnmountFlags::empty()) {
        Err(rustix::io::Errno::PERM) => {
            let how = Unmount {
                lazy: true,
                force: false,
            };
            unmount_by_helper(place, how).map_err(std::io::Error::other)
        }
        Err(rustix::io::Errno::BUSY) => {
            tracing::warn!(
                "{} is in use: detached it; the mount ends when its last file is closed",
                place.display()
            );
            Ok(rustix::mount::unmount(place, UnmountFlags::DETACH)?)
        }
        other => Ok(other?),
    }
}

/// Checks that a mount with `-o writeback` has lost no changes. With `waits`, first waits for those
/// that it has queued so far.
fn commit_queue(place: &Path, waits: bool) -> Result<()> {
    let mut goal = None;
    let mut reached = (0, Instant::now());
    loop {
        let text = match query(place, PROGRESS) {
            Ok(text) => text.unwrap_or_default(),
            Err(Unresponsive) if goal.is_some() && reached.1.elapsed() < EXIT_TIMEOUT => continue,
            Err(Unresponsive) => String::new(),
        };
        let numbers: Vec<u64> = text.split(' ').flat_map(str::parse::<u64>).collect();
        let [queued, settled, losses] = numbers[..] else {
            return Ok(());
        };
        if settled > reached.0 {
            reached = (settled, Instant::now());
        }
        let is_done = settled >= *goal.get_or_insert(queued) || !waits;
        if is_done && losses == 0 {
            return Ok(());
        }
        let (code, text) = if is_done {
            (
                Code::Io,
                "some changes were not committed: the mount's log lists their paths",
            )
        } else if reached.1.elapsed() > EXIT_TIMEOUT {
            (
                Code::Unreachable,
                "the cluster has not taken its latest changes yet",
            )
        } else {
            std::thread::sleep(POLL_INTERVAL);
            continue;
        };
        return Err(Error::new(code, text));
    }
}

/// The mount or its cluster is not responding.
pub struct Unresponsive;

/// The value of one of the attributes that a mount answers without the cluster, if available.
fn query(place: &Path, name: &'static [u8]) -> std::result::Result<Option<String>, Unresponsive> {
    query_within(place, name, QUERY_TIMEOUT)
}

/// Like [`query`], with another timeout.
pub fn query_within(
    place: &Path,
    name: &'static [u8],
    limit: Duration,
) -> std::result::Result<Option<String>, Unresponsive> {
    let (send, answer) = std::sync::mpsc::channel();
    let place = place.to_owned();
    std::thread::spawn(move || {
        let name = std::ffi::OsStr::from_bytes(name);
        // The receiver may have timed out.
        send.send(xattr::get(place, name)).ok();
    });
    let answer = answer.recv_timeout(limit).map_err(|_| Unresponsive)?;
    // A dead mount has no attributes.
    let value = answer.ok().flatten();
    Ok(value.and_then(|value| String::from_utf8(value).ok()))
}

/// Waits for a process to exit. Returns false on timeout.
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

/// Whether a process exists and is not a zombie.
pub fn is_running(process: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat"));
    let state = stat.ok().and_then(|stat| {
        let (_, after) = stat.rsplit_once(") ")?;
        after.chars().next()
    });
    state.is_some_and(|state| state != 'Z' && state != 'X')
}

/// Aborts the FUSE connection, as `MNT_FORCE` does for root. The user who mounted may do this
/// (filesystems/fuse.rst in Linux).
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
    if done.status.success() {
        Ok(())
    } else {
        Err(failed(
            String::from_utf8_lossy(&done.stderr).trim().to_owned(),
        ))
    }
}
