//! A flipped bit in a stored chunk is never returned. The client reads another replica, or fails for that range only.

use super::{SECOND, check_contents, put, random_bytes, script, shape};
use crate::cluster::Server;
use anyhow::{Context, Result, ensure};
use quarry_common::ids::ChunkId;
use quarry_tests::damage::{chunk_of, replicas};
use std::fs::File;
use std::os::unix::fs::FileExt;
use tokio::time::sleep;

/// Overwrites one byte of a replica, and returns the old one.
fn replace(server: Server, chunk: ChunkId, offset: usize, byte: u8) -> Result<u8> {
    let replica = replicas(&server.dir())?
        .remove(&chunk)
        .context("a replica is missing")?;
    let file = File::options().read(true).write(true).open(&replica.path)?;
    let (mut old, at) = ([0], replica.data_at + offset as u64);
    file.read_exact_at(&mut old, at)?;
    file.write_all_at(&[byte], at)?;
    Ok(old[0])
}

#[test]
fn a_flipped_bit_in_any_replica_is_never_read() {
    script(shape(1, 3), async |world| {
        let client = world.cluster.admin();
        // A small chunk lives in a segment, a large one in a file of its own.
        for (path, len, damaged, readable) in [
            ("/small", 5_000, 4_000, 0),
            ("/large", 3_000_000, 2_000_000, 1 << 20),
        ] {
            let bytes = random_bytes(len);
            put(client, path, &bytes).await?;
            let chunk = chunk_of(client, path)
                .await?
                .context("expected one chunk")?;
            let (good, bad) = (bytes[damaged], bytes[damaged] ^ 0x10);
            for server in world.cluster.dataservers() {
                assert_eq!(replace(server, chunk, damaged, bad)?, good);
                check_contents(client, path, &bytes).await?;
                // The cluster repairs the replica only if the client has read it.
                sleep(3 * SECOND).await;
                replace(server, chunk, damaged, good)?;
            }
            for server in world.cluster.dataservers() {
                assert_eq!(replace(server, chunk, damaged, bad)?, good);
            }
            // At the second read, all replicas are known to be bad. Their intact blocks are still served.
            for least in [0, readable] {
                let mut found = Vec::new();
                let error = client
                    .read_to(path.as_bytes(), &mut found, None, None)
                    .await
                    .unwrap_err();
                ensure!(
                    error.to_string().contains(path),
                    "the file is not named: {error}"
                );
                ensure!(
                    bytes.starts_with(&found),
                    "{path}: wrong bytes before the error"
                );
                ensure!(found.len() >= least);
                sleep(2 * SECOND).await;
            }
        }
        Ok(())
    });
}
