//! A stepping wall clock, and the rotation of keys.

use super::{
    MINUTE, SECOND, check_contents, collecting, open, put, random_bytes, script, wait_for_chunks,
};
use crate::world::within;
use anyhow::{Result, ensure};
use quarry_client::{Client, Upload};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::Destination;
use quarry_simulator::now;
use tokio::time::sleep;

async fn check_date(client: &Client) -> Result<()> {
    let today = Nanos::now();
    let made = client
        .create(format!("/dated-{}", today.0).as_bytes(), 0o644, true)
        .await?;
    let ahead = made.mtime.parts().0 - today.parts().0;
    ensure!(ahead.abs() <= 1, "a new file is dated {ahead} s ahead");
    Ok(())
}

#[test]
fn thirty_days_ahead_for_two_seconds_changes_no_date_and_stalls_nothing() {
    script(collecting(2), async |world| {
        let (client, data) = (world.cluster.admin(), random_bytes(100_000));
        put(client, "/deleted", &data).await?;
        client.unlink(b"/deleted").await?;
        for days in [30, 0] {
            for server in [world.cluster.metaservers(), world.cluster.dataservers()].concat() {
                server.host.set_clock_offset(days * 86_400_000);
            }
            let end = now() + 2 * SECOND;
            while now() < end {
                check_date(client).await?;
                sleep(SECOND / 10).await;
            }
        }

        client.mkdir(b"/brief", 0o755).await?;
        client.set_undelete(b"/brief", Some(1)).await?;
        put(client, "/brief/file", &data).await?;
        wait_for_chunks(world, 2).await;
        client.unlink(b"/brief/file").await?;
        within(MINUTE, "freeing the space", wait_for_chunks(world, 1)).await;
        client.undelete(b"/deleted", None, b"/deleted").await?;
        check_contents(client, "/deleted", &data).await?;
        let warnings = client.warnings().await?.join("\n");
        ensure!(!warnings.contains("NTP"), "{warnings}");
        Ok(())
    });
}

#[test]
fn an_upload_and_an_open_file_outlast_a_rotation_of_the_keys() {
    script(collecting(2), async |world| {
        let (client, data) = (world.cluster.admin(), random_bytes(100_000));
        // The transaction holds a receipt with the old keys until its last input ends.
        let ((input, reader), mut upload) = (tokio::io::duplex(1), client.transaction());
        let last = Destination {
            path: b"/last".to_vec(),
            name_in_directory: None,
        };
        upload
            .put(b"/uploaded", data.clone())
            .upload(last, Upload::Reader(Box::new(reader), 0o644.into()));
        let rotate = async {
            let _input = input;
            wait_for_chunks(world, 1).await;
            let (mut file, mut written) = (open(client, "/open").await?, Vec::new());
            let mut is_rotating = client.rotate_keys().await?.rotating;
            while is_rotating {
                is_rotating = client.key_status().await?.rotating;
                file.write_at(written.len() as u64, data.clone().into())
                    .await?;
                file.sync().await?;
                written.extend_from_slice(&data);
                sleep(SECOND / 2).await;
            }
            anyhow::Ok(written)
        };
        let (committed, written) = tokio::join!(Box::pin(upload.commit()), Box::pin(rotate));
        committed?;
        let keys = client.key_status().await?;
        assert_eq!(keys.signing.0, 2);
        ensure!(keys.accepted.iter().map(|key| key.0).eq([1, 2]), "{keys:?}");
        check_contents(client, "/open", &written?).await?;
        check_contents(client, "/uploaded", &data).await
    });
}
