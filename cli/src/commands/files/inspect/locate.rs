//! `quarry locate`: maps a file's extents to chunks, placement groups and disks.

use crate::context::Context;
use crate::output::table::Table;
use crate::parse::at::At;
use crate::parse::path::{RemotePath, json_object};
use anyhow::Result;
use quarry_client::{Located, Place, ReplicaAt};
use quarry_common::erasure::{FragmentIndex, Scheme};
use quarry_common::ids::PoolId;
use quarry_common::map::ClusterMap;
use quarry_common::wire::data::ReplicaState;
use serde_json::{Value, json};
use std::ffi::OsString;

/// Show where a file's data is stored
///
/// Lists each extent with its chunk, placement group (PG) and replicas. Every
/// member of the PG is queried for the state of its replica. An erasure-coded
/// chunk is listed with its fragments.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Locate {
    #[command(flatten)]
    at: At,
    /// File in the cluster
    file: OsString,
}

impl Locate {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let path = RemotePath::parse(&self.file)?;
        let locate = async |client: &quarry_client::Client| {
            let client = self.at.client(client, &path).await?;
            Ok((client.locate(path.bytes()).await?, client.map()))
        };
        let (extents, map) = context.with_client(locate).await?;
        if context.json {
            let extents: Value = extents.iter().map(|one| extent_json(one, &map)).collect();
            let fields = json!({ "extents": extents });
            return context.print_json(&json_object(&[("path", path.bytes())], fields));
        }
        context.print(&format!("{}\n{}", path.shown(), text(&extents, &map)))
    }
}

fn scheme_of(map: &ClusterMap, pool: PoolId) -> Option<Scheme> {
    map.pool(pool).ok()?.redundancy.scheme()
}

/// Pairs each disk of an erasure-coded chunk with its fragment. A holder has that of the member before it.
fn with_fragments(
    replicas: &[ReplicaAt],
    scheme: Option<Scheme>,
) -> impl Iterator<Item = (&ReplicaAt, Option<FragmentIndex>)> {
    let mut members = 0_u8;
    replicas.iter().map(move |replica| {
        members = members.saturating_add(u8::from(replica.role != "holder"));
        let index = FragmentIndex(members.saturating_sub(1));
        (replica, scheme.map(|_| index))
    })
}

fn text(extents: &[Located], map: &ClusterMap) -> String {
    let mut table = Table::new(
        &[
            "offset",
            "bytes",
            "chunk",
            "chunk offset",
            "PG",
            "epoch",
            "replica",
        ],
        &[0, 1, 3],
    );
    for extent in extents {
        let place = [extent.offset.to_string(), extent.len.to_string()];
        let mut row = place.to_vec();
        match &extent.at {
            Place::Inline => row.push("inline (in the metadata)".into()),
            Place::Hole => row.push("hole (reads as zeros)".into()),
            Place::Chunk {
                pool,
                chunk,
                chunk_offset,
                pg,
                pg_epoch,
                replicas,
                ..
            } => {
                row.extend([
                    chunk.to_string(),
                    chunk_offset.to_string(),
                    format!("{pool}.{pg}"),
                    pg_epoch.to_string(),
                ]);
                let scheme = scheme_of(map, *pool);
                let line = |(replica, index)| match scheme.zip(index) {
                    Some((scheme, index)) => {
                        let kind = if scheme.is_data(index) { "data" } else { "parity" };
                        let replica = replica_text(replica);
                        format!("fragment {index} of {scheme} ({kind}): {replica}")
                    }
                    None => replica_text(replica),
                };
                let mut lines = with_fragments(replicas, scheme).map(line);
                row.push(
                    lines
                        .next()
                        .unwrap_or_else(|| "no replica on any disk".into()),
                );
                table.row(row);
                for line in lines {
                    let mut row = vec![String::new(); 6];
                    row.push(line);
                    table.row(row);
                }
                continue;
            }
        }
        table.row(row);
    }
    table.text()
}

fn replica_text(replica: &ReplicaAt) -> String {
    format!(
        "disk {} on {} ({}), {}: {}",
        replica.disk,
        replica.host,
        replica.address,
        match replica.role {
            "filling" => "backfilling",
            role => role,
        },
        state_label(replica)
    )
}

/// The replica's state in text output.
fn state_label(replica: &ReplicaAt) -> String {
    match &replica.info {
        Ok(Some(info)) if info.state == ReplicaState::SetAside => {
            format!(
                "damaged, quarantined, {} bytes, crc {:08x}",
                info.len, info.crc.0
            )
        }
        Ok(Some(_)) => state(replica),
        Ok(None) => "missing".into(),
        Err(error) => format!("not responding ({error})"),
    }
}

/// The replica's state in `--json` output. These values are a stable interface.
fn state(replica: &ReplicaAt) -> String {
    match &replica.info {
        Ok(Some(info)) => format!(
            "{}, {} bytes, crc {:08x}",
            state_word(info.state),
            info.len,
            info.crc.0
        ),
        Ok(None) => "does not have it".into(),
        Err(error) => format!("does not answer ({error})"),
    }
}

fn state_word(state: ReplicaState) -> &'static str {
    match state {
        ReplicaState::Open => "open",
        ReplicaState::Sealed => "sealed",
        ReplicaState::SetAside => "damaged, set aside",
    }
}

fn extent_json(extent: &Located, map: &ClusterMap) -> Value {
    let mut fields = match &extent.at {
        Place::Inline => json!({ "kind": "inline" }),
        Place::Hole => json!({ "kind": "hole" }),
        Place::Chunk {
            pool,
            chunk,
            chunk_offset,
            chunk_len,
            pg,
            pg_epoch,
            replicas,
        } => json!({
            "kind": "chunk",
            "pool": pool,
            "chunk": chunk.to_string(),
            "chunk_offset": chunk_offset,
            "chunk_len": chunk_len,
            "pg": pg,
            "pg_epoch": pg_epoch,
            "erasure": scheme_of(map, *pool).map(|scheme| scheme.to_string()),
            "replicas": with_fragments(replicas, scheme_of(map, *pool)).map(replica_json).collect::<Vec<_>>(),
        }),
    };
    fields["offset"] = extent.offset.into();
    fields["len"] = extent.len.into();
    fields
}

fn replica_json((replica, fragment): (&ReplicaAt, Option<FragmentIndex>)) -> Value {
    let info = replica.info.as_ref().ok().copied().flatten();
    json!({
        "disk": replica.disk,
        "server": replica.server,
        "address": replica.address,
        "host": replica.host,
        "role": replica.role,
        "fragment": fragment,
        "state": state(replica),
        "len": info.map(|info| info.len),
        "crc": info.map(|info| info.crc.0),
        "sealed": info.map(|info| info.state == ReplicaState::Sealed),
    })
}
