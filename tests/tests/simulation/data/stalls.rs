//! Uploads that stall between their writes and their commit, while members change or garbage is collected.

use super::files::{CHUNK_FILE, Files, SEGMENT, Work};
use super::writer::new_name;
use quarry_client::{Piece, Place, PublishOptions, Source};
use quarry_common::Result;
use quarry_common::ids::{Epoch, ServerId, ShardId};
use quarry_common::map::ClusterMap;

/// A hole makes the client finish the chunk before it.
const HOLE: [u8; 100] = [0; 100];

struct Stalling<'a> {
    pieces: std::vec::IntoIter<Piece>,
    stall: Work<'a>,
}

impl Source for Stalling<'_> {
    async fn next(&mut self) -> Result<Option<Piece>> {
        match self.pieces.next() {
            None => self.stall.as_mut().await.map(|()| None),
            piece => Ok(piece),
        }
    }
}

pub async fn run(files: &Files, dir: &str, rotten: Option<ServerId>) {
    let world = &files.world;
    while world.has_faults() {
        let stall = async {
            let (first, outlasts_collection) =
                (files.client.refresh_map().await?, world.chance(30));
            for _ in 0..2 * world.cluster.shape.collect_every_seconds.min(30) {
                world.pause(500..1_500).await;
                if !world.has_faults()
                    || !outlasts_collection
                        && epochs(&*files.client.refresh_map().await?) != epochs(&first)
                {
                    return Ok(());
                }
            }
            world.count("data-uploads-that-outlast-a-collection");
            Ok(())
        };
        let uploaded = Box::pin(upload(files, dir, rotten, Box::pin(stall))).await;
        uploaded.unwrap_or_else(|error| files.tolerate(&error));
        world.pause(500..8_000).await;
    }
}

fn epochs(map: &ClusterMap) -> Vec<Epoch> {
    map.rows.values().flatten().map(|row| row.epoch).collect()
}

/// Writes some chunks, and commits them after `stall`. Then checks that every member at the time of the commit has them,
/// without waiting for backfill.
pub async fn upload(
    files: &Files,
    dir: &str,
    rotten: Option<ServerId>,
    stall: Work<'_>,
) -> Result<()> {
    let (client, mut pieces, mut contents) = (&files.client, Vec::new(), Vec::new());
    for len in [
        SEGMENT,
        SEGMENT,
        if files.world.chance(30) { CHUNK_FILE } else { SEGMENT },
    ] {
        let bytes = files.bytes(len);
        contents.extend_from_slice(&bytes);
        contents.extend_from_slice(&HOLE);
        pieces.extend([Piece::Data(bytes), Piece::Zeros(HOLE.len() as u64)]);
    }
    let (parent, name) = (files.inode(dir).await?, new_name());
    let (path, at_write) = (format!("{dir}/{name}"), client.refresh_map().await?);
    let mut before_commit = at_write.clone();
    let stall: Work<'_> = Box::pin(async {
        stall.await?;
        before_commit = client.refresh_map().await?;
        Ok(())
    });
    let (source, options) = (
        Stalling {
            pieces: pieces.into_iter(),
            stall,
        },
        PublishOptions::default(),
    );
    let work = async {
        client
            .publish_at(parent, name.as_bytes(), source, &options)
            .await
            .map(drop)
    };
    files
        .change(&path, Some(contents.into()), false, Box::pin(work))
        .await?;

    let ranges = Box::pin(client.locate(path.as_bytes())).await?;
    let afterwards = client.refresh_map().await?;
    // The map of another shard may lag until a new member completes its backfill.
    let must_have =
        |role: &str| role == "complete" || role == "filling" && parent.shard() == ShardId::FIRST;
    for range in ranges {
        let Place::Chunk {
            pool,
            chunk,
            chunk_len,
            pg_epoch,
            replicas,
            ..
        } = range.at
        else {
            continue;
        };
        let is_same = |map: &ClusterMap| map.locate(pool, chunk).unwrap().1.epoch == pg_epoch;
        if !is_same(&before_commit) || !is_same(&afterwards) {
            continue;
        }
        if !is_same(&at_write) {
            files.world.count("data-receipts-of-an-old-epoch");
        }
        for replica in replicas
            .iter()
            .filter(|it| must_have(it.role) && Some(it.server) != rotten)
        {
            let Ok(info) = &replica.info else { continue };
            assert!(
                info.is_some_and(|info| info.len >= chunk_len),
                "chunk {chunk} of {path} was committed without {replica:?}"
            );
        }
    }
    Ok(())
}
