//! `quarry mirror status`: lists the mirrors with their lag, and the space that their snapshots keep.

use crate::context::Context;
use crate::output::format::human;
use crate::output::table::Table;
use crate::parse::path::{RemotePath, escaped};
use anyhow::{Result, ensure};
use quarry_admin::subsystems::mirrors;
use quarry_client::{Client, mirror};
use quarry_common::time::rounded;
use quarry_common::wire::meta::mirror::{Mirror, Mirrors};
use quarry_common::wire::meta::{Read, ReadReply};

/// The newest complete snapshot of a mirror, and the bytes that only the snapshots of its directory keep.
async fn snapshots(client: &Client, mirror: &Mirror) -> Option<(String, u64)> {
    let dir = mirror.here.dir;
    let mut all = mirror::complete_snapshots(client, dir, mirror.id())
        .await
        .ok()?
        .into_iter();
    // The source's later snapshots are still being copied.
    let newest = if mirror.target.is_some() { all.next_back() } else { all.next() };
    match client.read(Read::SnapshotUsage { dir }).await.ok()? {
        ReadReply::SnapshotUsage(usage) => Some((escaped(&newest?.name), usage.together)),
        _ => None,
    }
}

pub async fn print(context: &Context, client: &Client, dir: Option<RemotePath>) -> Result<()> {
    let Mirrors { now, mut all } = mirror::list(client).await?;
    if let Some(dir) = dir {
        let inode = client.stat(dir.bytes()).await?.inode;
        all.retain(|mirror| mirror.here.dir == inode);
        ensure!(
            !all.is_empty(),
            "{} is not the source or the target of a mirror",
            escaped(dir.bytes())
        );
    }
    all.sort_by(|one, other| one.here.path.cmp(&other.here.path));
    let mut table = Table::new(
        &[
            "directory",
            "role",
            "state",
            "lag",
            "in snapshots",
            "id",
            "peer",
        ],
        &[3, 4],
    );
    let mut listed = Vec::new();
    let mut notes = String::new();
    for mirror in &all {
        let (snapshot, bytes) = snapshots(client, mirror).await.unzip();
        let path = escaped(&mirror.here.path);
        let mut json = mirrors::json(mirror, now);
        (json["snapshot"], json["snapshot_bytes"]) = (snapshot.into(), bytes.into());
        let needs_repair = mirror.target.is_some()
            && mirror::complete_snapshots(client, mirror.here.dir, mirror.id())
                .await
                .is_ok_and(|all| mirror::is_repair_pending(&all));
        json["repair_pending"] = needs_repair.into();
        notes
            .extend(needs_repair.then(|| format!("  {path}: the next round repairs the mirror\n")));
        listed.push(json);
        let failure = mirror
            .error
            .as_ref()
            .map(|error| format!("{path}: {}", escaped(error.as_bytes())));
        let note = mirrors::condition(mirror, now)
            .map(|condition| condition.message())
            .or(failure);
        notes.extend(note.map(|note| format!("  {note}\n")));
        table.row(vec![
            path,
            mirrors::role(mirror).into(),
            mirrors::state(mirror, now).into(),
            rounded(mirror.lag(now)),
            bytes.map_or("-".into(), human),
            format!("{:012x}", mirror.id()),
            format!(
                "{} in cluster {}",
                escaped(&mirror.peer.path),
                mirror.peer.cluster
            ),
        ]);
    }
    match (context.json, all.is_empty()) {
        (true, _) => context.print_json(&listed.into()),
        (false, true) => context.print("this cluster has no mirrors\n"),
        (false, false) => context.print(&(table.text() + &notes)),
    }
}
