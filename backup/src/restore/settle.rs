//! Gives an inode in a cluster the metadata of a backed-up entry, and reports what still differs.

use crate::format::entry::Entry;
use quarry_client::local::{Aspect, Mismatch};
use quarry_client::{Client, escaped};
use quarry_common::acl::{ACCESS, DEFAULT};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{Gid, Uid};
use quarry_common::sync::lock;
use quarry_common::wire::meta::{Attr, FileKind, SetAttr, SetTime, XattrMode};
use std::collections::HashSet;
use std::sync::{Mutex, MutexGuard};

const SET_UID: u16 = 0o4000;
const SET_GID: u16 = 0o2000;

/// A file with these bits runs as its owner or its group.
pub const SET_IDS: u16 = SET_UID | SET_GID;

/// The permissions that an owner needs to read and write `user.` attributes.
const OWNER_READS_AND_WRITES: u16 = 0o600;

/// Whether only an admin can set the extended attribute.
pub fn is_privileged(name: &[u8]) -> bool {
    !name.starts_with(b"user.") && name != ACCESS && name != DEFAULT
}

fn is_denied(error: &Error) -> bool {
    matches!(error.code, Code::NotPermitted | Code::AccessDenied)
}

/// A difference that is expected for a user who is not an admin.
fn warning(aspect: Aspect, text: String) -> Mismatch {
    Mismatch {
        aspect,
        refused: false,
        text,
    }
}

/// A new owner, a new group, or both.
type Chown = (Option<Uid>, Option<Gid>);

/// Sets metadata as one user.
pub struct Settler {
    client: Client,
    /// Changes of owner that were denied. They are not requested again for every file.
    denied: Mutex<HashSet<Chown>>,
}

impl Settler {
    /// Acts as the client's user.
    pub fn new(client: Client) -> Settler {
        let denied = Mutex::default();
        Settler { client, denied }
    }

    fn denied(&self) -> MutexGuard<'_, HashSet<Chown>> {
        lock(&self.denied)
    }

    /// Changes what differs between the inode `now` and `entry`. The owner comes first, because changing it clears
    /// set-ID bits and capabilities, and the mode last, because an ACL changes it.
    ///
    /// # Errors
    /// Cluster errors. A change that is denied is a [`Mismatch`].
    pub async fn settle(&self, mut now: Attr, entry: &Entry) -> Result<Vec<Mismatch>> {
        let mut mismatches = Vec::new();
        self.set_owner(&mut now, entry).await?;
        if (now.uid, now.gid) != (entry.uid, entry.gid) {
            let text = format!(
                "has owner {}:{} instead of {}:{}: only an admin can restore ownership",
                now.uid, now.gid, entry.uid, entry.gid
            );
            mismatches.push(warning(Aspect::Owner, text));
        }
        if now.has_acl || !entry.xattrs.is_empty() {
            mismatches.extend(self.set_xattrs(&mut now, entry).await?);
        }
        let mode = mode_for(&now, entry);
        let set = SetAttr {
            mode: (now.mode != mode).then_some(mode),
            mtime: (now.mtime != entry.mtime).then_some(SetTime::To(entry.mtime)),
            ..SetAttr::default()
        };
        let is_set = set == SetAttr::default() || self.try_set(&mut now, set).await?;
        let cause = match is_set {
            true => "set-user-ID and set-group-ID are kept only with the original owner and group",
            false => "it belongs to another user",
        };
        if now.kind != FileKind::Symlink && now.mode != entry.mode {
            let (found, wanted) = (now.mode, entry.mode);
            let text = format!("has mode {found:04o} instead of {wanted:04o}: {cause}");
            mismatches.push(warning(Aspect::Mode, text));
        }
        if now.mtime != entry.mtime {
            let text = format!("has another modification time: {cause}");
            mismatches.push(warning(Aspect::Time, text));
        }
        Ok(mismatches)
    }

    /// Sets the mode if the caller may.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn try_chmod(&self, now: &mut Attr, mode: u16) -> Result<()> {
        if now.mode != mode {
            let set = SetAttr {
                mode: Some(mode),
                ..SetAttr::default()
            };
            self.try_set(now, set).await?;
        }
        Ok(())
    }

    /// Returns false if the change is denied.
    async fn try_set(&self, now: &mut Attr, set: SetAttr) -> Result<bool> {
        match self.client.set_attr_inode(now.inode, set).await {
            Err(error) if is_denied(&error) => return Ok(false),
            changed => *now = changed?,
        }
        Ok(true)
    }

    /// Sets the owner and the group, or else only the group, which an owner may choose among their own.
    async fn set_owner(&self, now: &mut Attr, entry: &Entry) -> Result<()> {
        for uid in [Some(entry.uid), None] {
            let uid = uid.filter(|uid| *uid != now.uid);
            let gid = Some(entry.gid).filter(|gid| *gid != now.gid);
            if (uid, gid) == (None, None) || self.denied().contains(&(uid, gid)) {
                continue;
            }
            let set = SetAttr {
                uid,
                gid,
                ..SetAttr::default()
            };
            if !self.try_set(now, set).await? {
                self.denied().insert((uid, gid));
            }
        }
        Ok(())
    }

    /// Sets the attributes that are missing or differ, and removes ACLs that the entry does not have.
    async fn set_xattrs(&self, now: &mut Attr, entry: &Entry) -> Result<Vec<Mismatch>> {
        let client = &self.client;
        let is_saved = |name: &[u8]| entry.xattrs.iter().any(|(saved, _)| saved == name);
        let is_relevant = |name: &[u8]| name == ACCESS || name == DEFAULT || is_saved(name);
        let present = match client.xattrs_inode(now, is_relevant).await {
            Err(error) if is_denied(&error) => {
                let is_readable = |name: &[u8]| !name.starts_with(b"user.") && is_relevant(name);
                client.xattrs_inode(now, is_readable).await?
            }
            present => present?,
        };
        let extra = present.iter().filter(|(name, _)| !is_saved(name));
        let missing = entry.xattrs.iter().filter(|one| !present.contains(one));
        let mut changes: Vec<(&[u8], Option<&[u8]>)> = extra
            .map(|(name, _)| (&name[..], None))
            .chain(missing.map(|(name, value)| (&name[..], Some(&value[..]))))
            .collect();
        if changes.is_empty() {
            return Ok(Vec::new());
        }
        // An ACL may take away the write permission that `user.` attributes need.
        changes.sort_by_key(|(name, _)| !name.starts_with(b"user."));
        if changes[0].0.starts_with(b"user.") {
            let writable = now.mode | OWNER_READS_AND_WRITES;
            self.try_chmod(now, writable).await?;
        }
        let mut mismatches = Vec::new();
        for (name, value) in changes {
            let changed = match value {
                Some(value) => {
                    let set = client.set_xattr_inode(now.inode, name, value, XattrMode::Set);
                    set.await
                }
                None => client.remove_xattr_inode(now.inode, name).await,
            };
            match changed {
                Err(error) if is_denied(&error) => mismatches.push(Mismatch {
                    aspect: Aspect::Xattr,
                    refused: !is_privileged(name),
                    text: format!(
                        "differs in the extended attribute {}: {error}",
                        escaped(name)
                    ),
                }),
                changed => changed?,
            }
        }
        *now = client.stat_inode(now.inode).await?;
        Ok(mismatches)
    }
}

/// The mode for the copy `now`. A program must not run as another user or group than the original did.
fn mode_for(now: &Attr, entry: &Entry) -> u16 {
    match now.kind {
        FileKind::Symlink => now.mode,
        FileKind::Directory => entry.mode,
        _ if now.uid != entry.uid => entry.mode & !SET_IDS,
        _ if now.gid != entry.gid => entry.mode & !SET_GID,
        _ => entry.mode,
    }
}
