//! The reports of a requested scrub.

use super::{MINUTE, SECOND, chunks_of, put, random_bytes, script, shape};
use crate::world::{eventually, runtime};
use anyhow::{Context, ensure};
use quarry_common::ids::{DiskId, PoolId};
use quarry_common::wire::meta::scrub::ScrubChange;
use quarry_simulator::Crash;
use tokio::time::sleep;

#[test]
fn a_finished_scrub_counts_a_replica_that_another_task_has_quarantined_meanwhile() {
    script(shape(1, 1), async |world| {
        let (admin, server) = (world.cluster.admin(), world.cluster.dataservers()[0]);
        put(admin, "/file", &random_bytes(100_000)).await?;
        let chunk = chunks_of(admin, "/file")
            .await?
            .pop_first()
            .context("no chunk")?;
        server.host.crash(Crash::Kill);
        let start = world.cluster.start_dataserver(server);
        let leader = world.cluster.metaservers()[0];
        let (quarantine, asked) = tokio::sync::oneshot::channel();
        server.host.spawn(move || {
            runtime().block_on(async {
                let running = Box::pin(start).await.unwrap();
                asked.await.unwrap();
                // The start of the scrub wakes repair. Compaction may find damage just after that, and wakes nothing.
                running.node().backlog.subscribe().changed().await.unwrap();
                leader.host.pause(SECOND / 10);
                sleep(SECOND / 100).await;
                let disk = running.node().disks.get(DiskId(1)).unwrap();
                let file = format!("chunks/{:02x}/0001-{:016x}", chunk.0 % 256, chunk.0);
                std::fs::remove_file(server.dir().join(file)).unwrap();
                disk.quarantine(PoolId(1), chunk, "a test").unwrap();
                std::future::pending::<()>().await;
            });
        });
        sleep(MINUTE).await;
        quarantine.send(()).unwrap();
        admin.change_scrub(ScrubChange::Start(None)).await?;
        eventually(MINUTE, || async {
            let disk = admin.scrub_status().await?.disks.remove(0);
            ensure!(!disk.is_pending(), "the scrub has not finished");
            assert_eq!(disk.report.unwrap().bad, 1);
            Ok(())
        })
        .await;
        Ok(())
    });
}
