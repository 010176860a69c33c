//! Merging keeps a share of the disks' time beside a busy mount.

use anyhow::{Result, ensure};
use quarry_client::{Client, ClientFile};
use quarry_tests::mounts::Mount;
use quarry_tests::processes::Processes;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

const DATASERVERS: u32 = 3;
const PAGE: usize = 4 << 10;

/// A merged file has at most this many extents.
const FEW: usize = 4;

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn merging_finishes_beside_a_client_that_never_rests() -> Result<()> {
        const RECORD: usize = 47_008;
        let scratch = tempfile::tempdir()?;
        let addresses = Processes::free_addresses(1 + DATASERVERS as usize)?;
        let mut cluster = Processes::init(&scratch.path().join("cluster"), &addresses, None)?;
        cluster.start_all(DATASERVERS)?;
        let mount = Mount::new(cluster.quarry(["mount"]), &scratch.path().join("mount"))?;
        let mut written = vec![0; 600 * RECORD];
        SmallRng::seed_from_u64(1).fill_bytes(&mut written);
        let file = File::create_new(mount.at("records"))?;
        for rank in 0..2 {
            for (number, record) in written.chunks(RECORD).enumerate().skip(rank).step_by(2) {
                file.write_all_at(record, (number * RECORD) as u64)?;
            }
            file.sync_all()?;
        }

        let client = Client::connect(ClientFile::load(&cluster.client_file())?).await?;
        let until = Instant::now() + Duration::from_secs(180);
        while client.locate(b"/records").await?.len() > FEW {
            ensure!(Instant::now() < until, "the file was not merged");
            for _ in 0..50 {
                let mut small = File::create(mount.at("small"))?;
                small.write_all(&written[..PAGE])?;
                small.sync_all()?;
            }
        }
        let mut found = Vec::new();
        client.read_to(b"/records", &mut found, None, None).await?;
        ensure!(found == written, "the merged file has other bytes");
        Ok(())
    }
}
