//! Data that a mount has not committed yet is never reported as a hole.

use anyhow::{Result, ensure};
use quarry_tests::model::mapping::Mapping;
use quarry_tests::mounts::Mount;
use rustix::fs::{SeekFrom, seek};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};

const MIB: u64 = 1 << 20;

/// Starts no process while the file is open: the child would close it, which commits the data.
pub fn buffered_writes_count_as_data(mount: &Mount) -> Result<()> {
    fs::create_dir(mount.at("written"))?;
    let (path, link) = (mount.at("written/file"), mount.at("written/link"));
    let file = File::create_new(&path)?;
    fs::hard_link(&path, &link)?;
    file.set_len(8 * MIB)?;
    ensure!(file.metadata()?.blocks() == 0);
    file.write_all_at(&[7; 300_000], MIB)?;
    let mut seen = vec![file.metadata()?, fs::metadata(&path)?, fs::metadata(&link)?];
    for entry in fs::read_dir(mount.at("written"))? {
        seen.push(entry?.metadata()?);
    }
    for about in seen {
        let bytes = about.blocks() * 512;
        ensure!((300_000..MIB).contains(&bytes), "{bytes} bytes of blocks");
    }
    let other = File::open(&link)?;
    ensure!(seek(&other, SeekFrom::Data(0))? == MIB);
    ensure!(seek(&other, SeekFrom::Hole(MIB))? == MIB + 300_000);
    Ok(())
}

/// The kernel does not tell the mount about these pages.
pub fn dirty_pages_of_a_mapping_count_as_data(mount: &Mount) -> Result<()> {
    let path = mount.at("mapped");
    let file = File::create_new(&path)?;
    file.set_len(8 * MIB)?;
    let mut pages = [1, 3, 5].map(|at| Mapping::new(&file, at * MIB, 4_096, true));
    let mut dirty = |number: usize| match &mut pages[number] {
        Ok(page) => {
            page.write(&[7; 4_096]);
            Ok(())
        }
        Err(error) => Err(anyhow::anyhow!("cannot map the file: {error}")),
    };
    ensure!(fs::metadata(&path)?.blocks() == 0);
    dirty(0)?;
    ensure!(fs::metadata(&path)?.blocks() > 0);
    let other = File::open(&path)?;
    ensure!(seek(&other, SeekFrom::Data(0))? == MIB);
    dirty(1)?;
    ensure!(seek(&other, SeekFrom::Hole(3 * MIB))? == 3 * MIB + 4_096);
    dirty(2)?;
    ensure!(seek(&other, SeekFrom::Data(4 * MIB))? == 5 * MIB);
    Ok(())
}
