//! The directories that the cluster creates itself: `/`, the hidden directory, `/home` and the users' home directories.

use crate::cluster::accounts;
use crate::engine::audit::{Target, Value};
use crate::engine::txn::Txn;
use crate::format::op_error::{OpError, OpResult};
use crate::format::place;
use crate::format::records::InodeRecord;
use crate::namespace::{fences, hidden_directories, names, undelete};
use quarry_common::Code;
use quarry_common::ids::{Gid, InodeId, ShardId, Uid};
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::account::Switch;

/// The parent of the users' home directories.
const HOME: &[u8] = b"home";

/// Creates `/`, `/home` and the directories for removed trees. `period` is the undelete period in seconds.
pub fn make_first(txn: &mut Txn<'_>, period: u32) -> OpResult<()> {
    let root = InodeId::ROOT;
    let version = txn.version();
    let time = txn.time();
    let mut record = InodeRecord::new(FileKind::Directory, 0o755, Uid(0), Gid(0), version, time);
    (record.links, record.parent) = (1, root);
    undelete::set_period(txn, root, &mut record, Some(period));
    txn.put_inode(root, &mut record)?;
    hidden_directories::make_hidden_directories(txn, ShardId::FIRST)?;
    home(txn).map(|_| ())
}

/// Finds or creates `/home`.
fn home(txn: &mut Txn<'_>) -> OpResult<InodeId> {
    directory(txn, InodeId::ROOT, HOME, (Uid(0), Gid(0)), 0o755)
}

/// Creates `/home/NAME` if it is missing. Fails with `Exists` if the name is taken. A directory that an admin has
/// placed in another shard is accepted as it is.
pub fn make_home(txn: &mut Txn<'_>, name: &str, uid: Uid, gid: Gid) -> OpResult<()> {
    // Home directories in a mirror come from its source.
    let parent = txn
        .dentry(InodeId::ROOT, HOME)?
        .map_or(InodeId::ROOT, |home| home.inode);
    if fences::is_mirrored(txn.state(), parent).map_err(OpError::Broken)? {
        return Ok(());
    }
    let home = home(txn)?;
    if home.shard() != ShardId::FIRST {
        let text = format!(
            "cannot create /home/{name}, because /home is in shard {}: rename /home, and set \
             placement=spread on a new one in shard 0",
            home.shard()
        );
        return Err(OpError::refused(Code::NotSupported, text));
    }
    let is_private = accounts::is_on(txn.state(), Switch::PrivateHomes).map_err(OpError::Broken)?;
    let mode = if is_private { 0o700 } else { 0o755 };
    let inode = directory(txn, home, name.as_bytes(), (uid, gid), mode)?;
    if inode.shard() != ShardId::FIRST {
        return Ok(());
    }
    let owner = txn.inode(inode)?.uid;
    if owner != uid {
        let text = format!(
            "/home/{name} exists and belongs to user {owner}: rename it or choose another name"
        );
        return Err(OpError::refused(Code::Exists, text));
    }
    Ok(())
}

/// Finds the directory `name` in `parent`, or creates it with this owner and mode.
fn directory(
    txn: &mut Txn<'_>,
    parent: InodeId,
    name: &[u8],
    (uid, gid): (Uid, Gid),
    mode: u16,
) -> OpResult<InodeId> {
    if let Some(found) = txn.dentry(parent, name)? {
        if found.kind != FileKind::Directory {
            let text = format!(
                "/home or the user's home directory is not a directory ({}): rename it",
                found.inode
            );
            return Err(OpError::refused(Code::Exists, text));
        }
        return Ok(found.inode);
    }
    let (version, time) = (txn.version(), txn.time());
    let inode = txn.new_inode_id(parent.slot())?;
    let mut record = InodeRecord::new(FileKind::Directory, mode, uid, gid, version, time);
    let mut above = txn.directory(parent)?;
    names::insert(txn, parent, &mut above, name, inode, &mut record)?;
    txn.put_inode(parent, &mut above)?;
    txn.put_inode(inode, &mut record)?;
    let target = Target::Name(place::Place { parent, name }, inode);
    txn.audit("mkdir", target, &[("mode", Value::Mode(record.mode))]);
    Ok(inode)
}
