//! Slow syncs, with a preloaded library.

use crate::processes::Processes;
use crate::run::feed;
use anyhow::Result;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Controls how long the syncs of some processes take.
#[derive(Debug)]
pub struct SlowSyncs {
    control: PathBuf,
}

impl SlowSyncs {
    /// Builds the library in `dir`, for the processes that `cluster` starts from now on. There is no delay yet.
    pub fn preload(cluster: &mut Processes<'_>, dir: &Path) -> Result<SlowSyncs> {
        let (library, control) = (dir.join("slow-syncs.so"), dir.join("slow-syncs"));
        let flags = ["-std=gnu23", "-shared", "-fPIC", "-x", "c", "-", "-o"];
        feed(
            Command::new("gcc").args(flags).arg(&library),
            include_str!("syncs.c"),
        )?;
        cluster.set("LD_PRELOAD", library.display().to_string().leak());
        cluster.set("SLOW_SYNCS", control.display().to_string().leak());
        Ok(SlowSyncs { control })
    }

    /// Delays every sync by this many milliseconds.
    pub fn set(&self, millis: u64) -> Result<()> {
        Ok(std::fs::File::create(&self.control)?.set_len(millis)?)
    }
}
