//! Commands and mounts work with a cluster map that is too large to be sent whole.

use anyhow::{Result, ensure};
use quarry_common::map::diff::CHUNKS_MAX;
use quarry_tests::cluster::Sandbox;
use quarry_tests::erasure::{self, CONVERTIBLE_LEN};
use quarry_tests::mounts::Mount;
use std::fs;

#[test]
fn a_mount_reads_fragments_and_writes_beyond_the_rows_that_it_fetches_singly() -> Result<()> {
    let (sandbox, scratch) = (Sandbox::start(4)?, tempfile::tempdir()?);
    let (dev, cold) = (&sandbox.dev, erasure::content(1, CONVERTIBLE_LEN));
    dev.ok(["pg", "split", "--force", "--to", "2048"])?;
    erasure::convert_files(dev, "2+2", &[("a", &cold)])?;
    ensure!(dev.ok(["cat", "/cold/a"])?.stdout == cold);

    let mount = |name| Mount::new(dev.quarry(["mount"]), &scratch.path().join(name));
    let (writer, reader) = (mount("writer")?, mount("reader")?);
    ensure!(fs::read(reader.at("cold/a"))? == cold);
    for number in 0..CHUNKS_MAX as u64 + 8 {
        let (name, bytes) = (number.to_string(), erasure::content(number, 20_000));
        fs::write(writer.at(&name), &bytes)?;
        ensure!(fs::read(reader.at(&name))? == bytes, "file {name}");
    }
    writer.end()?;
    reader.end()
}
