//! Who makes a system call.

use fuser::{Errno, Request};
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::Caller;
use rustix::thread::CapabilitySet;
use std::ops::Range;

/// In place of a user or group that the kernel does not tell.
const UNKNOWN_ID: u32 = u32::MAX;

/// Who makes a system call, as the kernel says it with each request.
///
/// What its thread may do is to be asked before the request waits: once the caller is killed, its number may be a set-user-id program's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Requester {
    /// Its user for files. In a mount for containers the kernel may tell it only where something is made, else `u32::MAX`.
    pub uid: u32,
    /// Its group for files, in the same way.
    pub gid: u32,
    /// Its thread; 0 if that can not be seen from here.
    pub pid: u32,
    /// The kernel says that this call takes set-id bits away. It does not say so of all that do.
    pub loses_set_id: bool,
}

impl Requester {
    /// Of a request.
    pub fn of(request: &Request) -> Requester {
        Requester {
            uid: request.uid(),
            gid: request.gid(),
            pid: request.pid(),
            loses_set_id: false,
        }
    }

    /// Whether it passes every check of permissions.
    pub fn is_root(&self) -> bool {
        self.uid == 0
    }

    /// As whom the cluster is to check its request, with the groups that its thread has now. The kernel sends one group
    /// only. They are not kept: a thread may change them from one call to the next.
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

    /// Whether its thread is in a group.
    pub fn is_in(&self, gid: Gid) -> bool {
        self.gid == gid.0 || all_groups(&status(self.pid)).any(|own| own == gid.0)
    }

    /// Before something is made for it, where the kernel has not seen to that.
    ///
    /// # Errors
    /// `EOVERFLOW`: it is nobody in an id-mapped mount.
    pub fn check_mapped(&self) -> Result<(), Errno> {
        match self.uid == UNKNOWN_ID || self.gid == UNKNOWN_ID {
            true => Err(Errno::EOVERFLOW),
            false => Ok(()),
        }
    }

    /// Whether it is root and has a capability, not only in a user namespace of its own. Root that can not be seen has all.
    pub fn has(&self, capability: CapabilitySet) -> bool {
        if self.uid != UNKNOWN_ID && !self.is_root() {
            return false;
        }
        match capabilities(&status(self.pid)).zip(self.shares_namespace()) {
            Some((all, shares)) => all.contains(capability) && shares,
            None => self.is_root(),
        }
    }

    /// Whether a file keeps its set-id bits when this one changes its contents.
    pub fn keeps_set_id(&self) -> bool {
        !self.loses_set_id && self.has(CapabilitySet::FSETID)
    }

    /// The users and the groups that its thread may act as: its own, or with the capabilities all of its namespace.
    pub fn acts_as(&self) -> (Ids, Ids) {
        let status = status(self.pid);
        let Some(all) = capabilities(&status) else {
            return Default::default();
        };
        let users = match all.intersects(CapabilitySet::FOWNER | CapabilitySet::CHOWN) {
            true => self.mapped("uid_map"),
            false => Ids::of(for_files(&status, "Uid:")),
        };
        let groups = match all.contains(CapabilitySet::FSETID) {
            true => self.mapped("gid_map"),
            false => Ids::of(all_groups(&status)),
        };
        (users, groups)
    }

    /// What a map of its user namespace has, by the numbers of ours (user_namespaces(7)).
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

    /// Whether its user namespace is ours, if that can be seen.
    fn shares_namespace(&self) -> Option<bool> {
        let of = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/user")).ok();
        Some(of(&self.pid.to_string())? == of("self")?)
    }
}

/// Some users, or some groups.
#[derive(Debug, Default)]
pub struct Ids(Vec<Range<u32>>);

impl Ids {
    fn of(ids: impl IntoIterator<Item = u32>) -> Ids {
        Ids(ids.into_iter().map(|id| id..id.saturating_add(1)).collect())
    }

    /// Whether one is among them.
    pub fn contains(&self, id: u32) -> bool {
        self.0.iter().any(|some| some.contains(&id))
    }
}

/// /proc/PID/status of a thread; empty if it can not be seen, or is gone.
pub fn status(thread: u32) -> String {
    // The name of a program is any bytes.
    let status = std::fs::read(format!("/proc/{thread}/status")).unwrap_or_default();
    String::from_utf8_lossy(&status).into_owned()
}

/// The effective capabilities there; not those of a thread of the kernel, which has no memory and acts for others.
fn capabilities(status: &str) -> Option<CapabilitySet> {
    field(status, "VmSize:").next()?;
    let bits = u64::from_str_radix(field(status, "CapEff:").next()?, 16);
    bits.ok().map(CapabilitySet::from_bits_retain)
}

/// The words of a line of /proc/PID/status.
fn field<'a>(status: &'a str, name: &str) -> std::str::SplitWhitespace<'a> {
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    line.unwrap_or_default().split_whitespace()
}

/// The supplementary groups there.
fn groups(status: &str) -> impl Iterator<Item = Gid> {
    field(status, "Groups:").filter_map(|word| word.parse().ok())
}

/// Of the four users or groups in a line, the one that counts for files.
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
