//! `quarry umount`: unmounts and waits for the mount process to exit.

use crate::context::Context;
use anyhow::Result;
use quarry_common::note;
use quarry_mount::{Unmount, unmount};
use std::path::PathBuf;

/// Unmount a cluster, even if it is unreachable
///
/// Unlike umount(8), which also works, this command waits until the mount has shut
/// down. It fails if a mount with '-o writeback' cannot commit its changes yet, or
/// has lost some.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Umount {
    /// Detach immediately, even if busy, and shut down when the last file is closed
    #[arg(short, long)]
    lazy: bool,
    /// Like --lazy, but fail pending operations and open files immediately; unsynced data may be
    /// lost
    #[arg(short, long)]
    force: bool,
    /// Directory to unmount
    mountpoint: PathBuf,
}

impl Umount {
    /// Runs the command.
    ///
    /// # Errors
    /// The path is not a Quarry mount, the mount is busy, or its changes are not committed.
    pub fn run(self, _context: &Context) -> Result<()> {
        // The unmount logs a warning if it cannot wait for the mount.
        quarry_common::telemetry::init_from(false, tracing::level_filters::LevelFilter::WARN);
        let how = Unmount {
            lazy: self.lazy,
            force: self.force,
        };
        if let Some(process) = unmount(&self.mountpoint, how)? {
            note!(
                "quarry: umount: {}: process {process} is still flushing buffered writes",
                self.mountpoint.display()
            );
        }
        Ok(())
    }
}
