//! Faults of one server or drive, which the cluster must hide from its clients.

use anyhow::{Context, Result};
use quarry_tests::drill::{Drill, Fault, fill};
use quarry_tests::processes::CLIENTS;
use quarry_tests::run::tool;
use rand::RngExt;
use rand::seq::SliceRandom;
use std::fs;
use std::path::{Path, PathBuf};

/// A fault of one metaserver.
pub fn of_a_metaserver(drill: &mut Drill) -> Fault {
    let mut all = drill.metaservers();
    all.shuffle(&mut drill.random);
    let (one, rest) = all.split_at(1);
    match drill.random.random_range(0..6) {
        0 | 1 => Fault::Killed(one.to_vec()),
        2 => Fault::Paused(one.to_vec()),
        3 => Fault::cut(one, rest),
        4 => Fault::cut_one_way(one, rest),
        _ => Fault::cut_one_way(rest, one),
    }
}

/// A fault of one dataserver.
pub fn of_a_dataserver(drill: &mut Drill) -> Fault {
    let mut all = drill.dataservers();
    all.shuffle(&mut drill.random);
    let (one, rest) = all.split_at(1);
    let clients = [CLIENTS.to_owned()];
    match drill.random.random_range(0..6) {
        0 | 1 => Fault::Killed(one.to_vec()),
        2 => Fault::Paused(one.to_vec()),
        3 => Fault::cut(one, &drill.metaservers()),
        4 => Fault::cut(one, &clients),
        _ => Fault::cut_one_way(&[rest, &clients].concat(), one),
    }
}

/// The mount points of all drives.
pub fn drives(drill: &Drill) -> Result<Vec<PathBuf>> {
    let servers = drill.dataservers();
    let disks = servers.iter().flat_map(|server| drill.disks_of(server));
    disks
        .map(|disk| {
            Ok(fs::read_link(disk)?
                .parent()
                .context("no drive")?
                .to_owned())
        })
        .collect()
}

/// A fault of a drive, which lasts until it is dropped.
#[derive(Debug)]
pub enum DriveFault {
    /// All writes to this file system block.
    Hung(PathBuf),
    /// This file takes the free space.
    Full(PathBuf),
}

impl DriveFault {
    pub fn hang(drive: &Path) -> Result<DriveFault> {
        tool("fsfreeze", [Path::new("--freeze"), drive])?;
        Ok(DriveFault::Hung(drive.to_owned()))
    }

    pub fn fill(drive: &Path, percent: u64) -> Result<DriveFault> {
        let path = drive.join("filler");
        fill(&path, percent)?;
        Ok(DriveFault::Full(path))
    }

    fn heal(&self) -> Result<()> {
        match self {
            DriveFault::Hung(drive) => tool("fsfreeze", [Path::new("--unfreeze"), drive]).map(drop),
            DriveFault::Full(path) => {
                // A power cut must not bring the file's blocks back.
                Ok(fs::File::create(path)?.sync_all()?)
            }
        }
    }
}

impl Drop for DriveFault {
    fn drop(&mut self) {
        if let Err(error) = self.heal() {
            eprintln!("{self:?} was not healed: {error:#}");
        }
    }
}
