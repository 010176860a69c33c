//! The credentials of the process that makes a system call.

use fuser::{Errno, Request};
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::Caller;
use rustix::thread::CapabilitySet;
use std::ops::Range;

/// The uid or gid in a request whose caller the kernel does not identify.
const UNKNOWN_ID: u32 = u32::MAX;

/// The caller of a system call, as the kernel sends it with each request.
///
/// Read its credentials before the request waits: once the caller is killed, a set-user-id program
/// may reuse its pid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Requester {
    /// The file system uid. In a mount for containers, the kernel may send it only with requests
    /// that create something, and `u32::MAX` otherwise.
    pub uid: u32,
    /// The file system gid, with the same restriction.
    pub gid: u32,
    /// The thread id, or 0 if the thread is not visible.
    pub pid: u32,
    /// The kernel flagged this call as clearing set-id bits. It does not flag all such calls.
    pub loses_set_id: bool,
}

impl Requester {
    /// The caller of a request.
    pub fn of(request: &Request) -> Requester {
        Requester {
            uid: request.uid(),
            gid: request.gid(),
            pid: request.pid(),
            loses_set_id: false,
        }
    }

    /// Whether the caller is root, and so passes every permission check.
    pub fn is_root(&self) -> bool {
        self.uid == 0
    }

    /// The credentials for the cluster's checks, with the thread's current groups. The kernel sends
    /// only one group, and the others are not cached because a thread can change them between
    /// calls.
    pub fn caller(&self) -> Caller {
        let mut gids = vec![Gid(self.gid)];
        if !self.is_root() {
            gids.extend(groups(&status(self.pid)).filter(|gid| gid.0 != self.gid));
        }
        Caller {
            uid: Uid(self.uid),
            gids,
            superuser: self.is_root(),
            opened: Vec::new(),
        }
    }

    /// Whether the thread is a member of a group.
    pub fn is_in(&self, gid: Gid) -> bool {
        self.gid == gid.0 || all_groups(&status(self.pid)).any(|own| own == gid.0)
    }

    /// Checks that the caller has ids, before a creation that the kernel has not checked.
    ///
    /// # Errors
    /// `EOVERFLOW` if the caller is unmapped in an id-mapped mount.
    pub fn check_mapped(&self) -> Result<(), Errno> {
        if self.uid == UNKNOWN_ID || self.gid == UNKNOWN_ID {
            Err(Errno::EOVERFLOW)
        } else {
            Ok(())
        }
    }

    /// Whether the caller is root and has a capability in the mount's user namespace. Root has all
    /// capabilities if its thread is not visible.
    pub fn has(&self, capability: CapabilitySet) -> bool {
        if self.uid != UNKNOWN_ID && !self.is_root() {
            return false;
        }
        match capabilities(&status(self.pid)).zip(self.shares_namespace()) {
            Some((all, shares)) => all.contains(capability) && shares,
            None => self.is_root(),
        }
    }

    /// Whether a file keeps its set-id bits when this caller changes its contents.
    pub fn keeps_set_id(&self) -> bool {
        !self.loses_set_id && self.has(CapabilitySet::FSETID)
    }

    /// The users and groups that the thread may act as: its own or, with the capabilities, all in
    /// its namespace.
    pub fn acts_as(&self) -> (Ids, Ids) {
        let status = status(self.pid);
        let Some(all) = capabilities(&status) else {
            return Default::default();
        };
        let users = if all.intersects(CapabilitySet::FOWNER | CapabilitySet::CHOWN) {
            self.mapped("uid_map")
        } else {
            Ids::of(for_files(&status, "Uid:"))
        };
        let groups = if all.contains(CapabilitySet::FSETID) {
            self.mapped("gid_map")
        } else {
            Ids::of(all_groups(&status))
        };
        (users, groups)
    }

    /// The ids in a map of the thread's user namespace, as the mount's namespace numbers them
    /// (user_namespaces(7)).
    fn mapped(&self, map: &str) -> Ids {
        let column = usize::from(self.shares_namespace() != Some(true));
        let range = |line: &str| {
            let number = |at| line.split_whitespace().nth(at)?.parse::<u32>().ok();
            let first = number(column)?;
            Some(first..first.checked_add(number(2)?)?)
        };
        let map = std::fs::read_to_string(format!("/proc/{}/{map}", self.pid)).unwrap_or_default();
        Ids(map.lines().filter_map(range).collect())
    }

    /// Whether the thread is in the mount's user namespace, if that is visible.
    fn shares_namespace(&self) -> Option<bool> {
        let of = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/user")).ok();
        Some(of(&self.pid.to_string())? == of("self")?)
    }
}

/// A set of uids or gids.
#[derive(Debug, Default)]
pub struct Ids(Vec<Range<u32>>);

impl Ids {
    fn of(ids: impl IntoIterator<Item = u32>) -> Ids {
        Ids(ids.into_iter().map(|id| id..id.saturating_add(1)).collect())
    }

    /// Whether the set contains an id.
    pub fn contains(&self, id: u32) -> bool {
        self.0.iter().any(|some| some.contains(&id))
    }
}

/// The /proc/PID/status of a thread. Empty if the thread is not visible or has exited.
pub fn status(thread: u32) -> String {
    // A program's name need not be UTF-8.
    let status = std::fs::read(format!("/proc/{thread}/status")).unwrap_or_default();
    String::from_utf8_lossy(&status).into_owned()
}

/// The effective capabilities in a status. `None` for a kernel thread, which has no memory and acts
/// for others.
fn capabilities(status: &str) -> Option<CapabilitySet> {
    field(status, "VmSize:").next()?;
    let bits = u64::from_str_radix(field(status, "CapEff:").next()?, 16);
    bits.ok().map(CapabilitySet::from_bits_retain)
}

/// The values in one line of a status.
fn field<'a>(status: &'a str, name: &str) -> std::str::SplitWhitespace<'a> {
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    line.unwrap_or_default().split_whitespace()
}

/// The supplementary groups in a status.
fn groups(status: &str) -> impl Iterator<Item = Gid> {
    field(status, "Groups:").filter_map(|word| word.parse().ok())
}

/// The file system id, which is the last of the four ids in a line.
fn for_files(status: &str, name: &str) -> Option<u32> {
    field(status, name).nth(3)?.parse().ok()
}

fn all_groups(status: &str) -> impl Iterator<Item = u32> {
    groups(status)
        .map(|gid| gid.0)
        .chain(for_files(status, "Gid:"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_read_as_the_kernel_writes_them() {
        let status = "Name:\tsh\nGid:\t5\t5\t5\t5\nFDSize:\t64\nGroups:\t4 24 1000 \nNStgid:\t7\n";
        let found: Vec<Gid> = groups(status).collect();
        assert_eq!(found, [Gid(4), Gid(24), Gid(1000)]);
        assert_eq!(groups("Groups:\t \n").count(), 0);
        assert_eq!(groups("").count(), 0);
    }

    #[test]
    fn a_caller_has_its_own_group_first_and_root_passes() {
        let pid = std::process::id();
        let requester = |uid, gid| Requester {
            uid,
            gid,
            pid,
            loses_set_id: false,
        };
        let caller = requester(12, 34).caller();
        assert_eq!((caller.uid, caller.gids[0]), (Uid(12), Gid(34)));
        assert!(!caller.superuser);
        assert!(requester(0, 0).caller().superuser);
        let unseen = Requester {
            pid: 0,
            ..requester(12, 34)
        };
        assert_eq!(unseen.caller().gids, [Gid(34)]);
    }
}
