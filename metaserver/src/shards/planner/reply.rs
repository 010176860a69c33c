//! Completes the reply to a committed request with what only the other participants know.
//!
//! The recorded reply has the attributes of the dry run for their inodes, and only a part of a snapshot's size.

use super::fetch::{Copies, Want, Wants};
use super::ids::Blocks;
use super::view::View;
use crate::shards::link::Host;
use quarry_common::Result;
use quarry_common::wire::meta::{Attr, OpReply, Snapshot};
use quarry_metaserver_state::dispatch::planning::{attr_in, single_replies};
use quarry_metaserver_state::engine::sharding::crossing::shadowing_shards;
use quarry_metaserver_state::engine::txn::{attr, load};
use quarry_metaserver_state::format::history_records::SnapshotRecord;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::records::{InodeRecord, Record};
use quarry_metaserver_store::{Family, KvRead};

/// Updates a reply. Most replies show nothing of other shards, and then this reads nothing.
pub(super) async fn complete(host: &dyn Host, reply: &mut OpReply) -> Result<()> {
    let wants = wants(host, reply)?;
    if wants.is_empty() {
        return Ok(());
    }
    let mut copies = Copies::default();
    let ids = Blocks::default();
    copies.fetch(host, wants.clone()).await?;
    let local = host.view();
    for single in single_replies(reply) {
        if let OpReply::Snapshot(snapshot) = single {
            add_up(snapshot, &*local, &copies, &wants)?;
        } else if let Some(planned) = attr_in(single)
            && planned.inode.shard() != host.shard()
        {
            update(planned, &View::new(host.shard(), &*local, &copies, &ids))?;
        }
    }
    Ok(())
}

fn wants(host: &dyn Host, reply: &mut OpReply) -> Result<Wants> {
    let mut wants = Wants::new();
    for single in single_replies(reply) {
        if let OpReply::Snapshot(snapshot) = single {
            let key = keys::snapshot(snapshot.dir, snapshot.at);
            for shard in shadowing_shards(&*host.view(), snapshot.dir)?.iter() {
                let want = Want::Key(Family::Snapshots, key.clone().into());
                wants.entry(shard).or_default().insert(want);
            }
        } else if let Some(Attr { inode, .. }) = attr_in(single)
            && inode.shard() != host.shard()
        {
            let want = Want::inode(*inode);
            wants.entry(inode.shard()).or_default().insert(want);
        }
    }
    Ok(wants)
}

fn update(planned: &mut Attr, state: &dyn KvRead) -> Result<()> {
    let inode = planned.inode;
    let Some(record) = load::<InodeRecord>(state, Family::Inodes, &keys::inode(inode))? else {
        return Ok(());
    };
    // The client must not take the version of a later write for that of its own contents.
    let is_same = [planned.data_version, record.created].contains(&record.data_version);
    if is_same || record.is_directory() {
        *planned = attr(state, inode, &record)?;
    }
    Ok(())
}

/// Adds up the shards' records of a snapshot, each of which counts only that shard's inodes.
fn add_up(
    snapshot: &mut Snapshot,
    local: &dyn KvRead,
    copies: &Copies,
    asked: &Wants,
) -> Result<()> {
    let key = keys::snapshot(snapshot.dir, snapshot.at);
    let mut values = vec![local.get(Family::Snapshots, &key)?];
    for copy in asked.keys().filter_map(|shard| copies.of(*shard)) {
        values.extend(copy.get(Family::Snapshots, &key));
    }
    (snapshot.bytes, snapshot.files, snapshot.directories) = (0, 0, 0);
    for value in values.into_iter().flatten() {
        let part = SnapshotRecord::from_bytes(&value)?.told(snapshot.dir, snapshot.at);
        snapshot.bytes = snapshot.bytes.saturating_add(part.bytes);
        snapshot.files = snapshot.files.saturating_add(part.files);
        snapshot.directories = snapshot.directories.saturating_add(part.directories);
    }
    Ok(())
}
