//! Uses a local disk as the model of a mount: both receive the same calls, and the results are compared.
//!
//! Sequences come from a seed ([`call`]). A [`side::Seen`] is the result of one call and a [`look::Look`] is the whole
//! state; each omits the fields that must differ and says why. proptest shrinks a failing sequence.

pub mod call;
pub mod look;
pub mod mapping;
pub mod race;
pub mod side;
pub mod unsynced;

use crate::mounts::Mount;
use anyhow::{Context, Result, bail, ensure};
use call::{Call, Kind, Step, sequences};
use look::{Times, contents, difference, differs, look};
use proptest::test_runner::{Config, RngSeed, TestCaseError, TestError, TestRunner};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::op::{PLACEMENT_SPREAD, PLACEMENT_XATTR};
use rustix::fs::{AtFlags, CWD, RenameFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use side::{Seen, Side, join_group};
use std::cell::RefCell;
use std::fs::{self, File, Metadata, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use unsynced::{Unsynced, inode};

/// The length of a sequence, on average.
const LEN: usize = 250;

/// The time limit for shrinking a failing sequence.
const SHRINKING_MS: u32 = 240_000;

/// Where sequences run: a local directory, and mounts of one cluster.
pub struct Arena<'a> {
    local: PathBuf,
    mounts: Vec<Mount>,
    /// Creates a mount at a path, also after a kill.
    mount: &'a dyn Fn(&Path) -> Result<Mount>,
    cases: u32,
    /// Whether the directories of a sequence are spread over the cluster's shards.
    is_spread: bool,
}

/// Both sides of a sequence.
struct Case {
    name: String,
    is_spread: bool,
    local: Side,
    mount: Side,
    times: (Times, Times),
    unsynced: Unsynced,
}

impl<'a> Arena<'a> {
    /// Takes an empty local directory, and the mount points.
    ///
    /// # Errors
    /// Mounting fails.
    pub fn new(
        local: &Path,
        places: &[PathBuf],
        mount: &'a dyn Fn(&Path) -> Result<Mount>,
    ) -> Result<Arena<'a>> {
        join_group()?;
        let mounts = places.iter().map(|place| mount(place));
        Ok(Arena {
            local: local.to_owned(),
            mounts: mounts.collect::<Result<_>>()?,
            mount,
            cases: 0,
            is_spread: false,
        })
    }

    /// Spreads the directories of each sequence over the cluster's shards.
    #[must_use]
    pub fn spread(mut self) -> Arena<'a> {
        self.is_spread = true;
        self
    }

    /// Runs the sequences of these seeds.
    ///
    /// # Errors
    /// The difference, the calls that cause it, and how to reproduce it.
    pub fn check(&mut self, kind: Kind, seeds: impl IntoIterator<Item = u64>) -> Result<()> {
        let arena = RefCell::new(self);
        for seed in seeds {
            let mut runner = TestRunner::new(Config {
                cases: 1,
                rng_seed: RngSeed::Fixed(seed),
                max_shrink_time: SHRINKING_MS,
                // A race is rarely reproducible.
                max_shrink_iters: if kind == Kind::Racing { 0 } else { 4 * LEN as u32 },
                failure_persistence: None,
                ..Config::default()
            });
            let ran = runner.run(&sequences(kind, LEN), |steps| {
                match arena.borrow_mut().run(kind, &steps) {
                    Ok(None) => Ok(()),
                    Ok(Some(found)) => Err(TestCaseError::fail(found)),
                    Err(error) => Err(TestCaseError::fail(format!("{error:#}"))),
                }
            });
            let (found, few) = match ran {
                Ok(()) => continue,
                Err(TestError::Fail(found, few)) => (found, few),
                Err(TestError::Abort(why)) => bail!("seed {seed}: {why}"),
            };
            let calls: Vec<String> = few.iter().map(|step| format!("  {step:?}")).collect();
            let calls = calls.join("\n");
            let kind = if arena.borrow().is_spread {
                "shards".to_owned()
            } else {
                format!("{kind:?}").to_lowercase()
            };
            bail!("{found}\nafter:\n{calls}\nto see it again: scripts/model.sh {kind} {seed}");
        }
        Ok(())
    }

    /// Makes the calls on both sides in new directories, and compares the whole state at the end. Returns the first
    /// difference and its call.
    fn run(&mut self, kind: Kind, steps: &[Step]) -> Result<Option<String>> {
        self.cases += 1;
        let name = format!("case {}", self.cases);
        let local = self.local.join(&name);
        let first = self.mounts.first().context("there is a mount")?;
        for dir in [&local, &first.at(&name)] {
            fs::create_dir(dir)?;
            fs::set_permissions(dir, Permissions::from_mode(0o777))?;
            if self.is_spread {
                rustix::fs::setxattr(dir, PLACEMENT_XATTR, PLACEMENT_SPREAD, XattrFlags::empty())?;
            }
        }
        let roots = self.mounts.iter().map(|mount| mount.at(&name));
        if kind == Kind::Racing {
            return race::race(roots.collect(), steps);
        }
        let mut case = Case {
            local: Side::new(vec![local.clone()]),
            mount: Side::new(roots.collect()),
            name,
            is_spread: self.is_spread,
            times: Default::default(),
            unsynced: Unsynced::default(),
        };
        let mut via = 0;
        for (at, step) in steps.iter().enumerate() {
            let found = self.step(&mut case, &mut via, step);
            let found = found.with_context(|| format!("call {at} of {}: {step:?}", case.name))?;
            if let Some(found) = found {
                return Ok(Some(format!("{:?}: {found}", step.call)));
            }
        }
        let found = case.look(via)?;
        let place = first_of(&self.mounts)?.at(&case.name);
        drop(case);
        fs::remove_dir_all(&local)?;
        fs::remove_dir_all(place)?;
        Ok(found)
    }

    fn step(&mut self, case: &mut Case, via: &mut usize, step: &Step) -> Result<Option<String>> {
        if step.via != *via {
            // The other mount sees only synced writes.
            let (local, mount) = (case.local.sync_all(*via), case.mount.sync_all(*via));
            ensure!(local == mount, "sync: local {local:?}; mount {mount:?}");
            *via = step.via;
        }
        match &step.call {
            Call::Look => case.look(*via),
            Call::Kill => {
                let mount = self.mounts.remove(0);
                let place = mount.path().to_owned();
                mount.kill()?;
                for side in [&mut case.local, &mut case.mount] {
                    side.handles = Default::default();
                }
                self.mounts.insert(0, (self.mount)(&place)?);
                case.recover()
            }
            _ => case.call(step),
        }
    }
}

fn first_of(mounts: &[Mount]) -> Result<&Mount> {
    mounts.first().context("there is a mount")
}

impl Case {
    fn call(&mut self, step: &Step) -> Result<Option<String>> {
        // Reusing a slot closes its handle, which syncs the file.
        let closed = match step.call {
            Call::Open(slot, ..)
            | Call::OpenUnnamed(slot, _)
            | Call::Close(slot)
            | Call::Sync(slot, _) => inode(&self.local, slot),
            _ => None,
        };
        let mount = self.mount.call(step);
        let is_refused = mount == Seen::of::<(), _>(Err(Errno::XDEV));
        if self.is_spread && is_refused && self.needs_one_shard(step) {
            // The local disk skips the call, so the next comparison shows if the refusal changed anything.
            return Ok(None);
        }
        let local = self.local.call(step);
        let failed = |seen: &Seen| matches!(seen, Seen::Text(text) if text.contains("os error"));
        if let (Some(inode), false) = (closed, failed(&mount)) {
            self.unsynced.handle_sync(inode);
        }
        self.unsynced.note(&self.local)?;
        Ok(differs(&local, &mount))
    }

    /// Whether a call would give an inode several names, one of them in a directory of another shard.
    fn needs_one_shard(&self, step: &Step) -> bool {
        let root = self.mount.root(step.via);
        let shard = |meta: &Metadata| InodeId(meta.ino()).shard();
        let entry = |name: &str| fs::symlink_metadata(root.join(name)).ok();
        let is_remote = |file: &Metadata, name: &str| {
            let path = root.join(name);
            let dir = path.parent().and_then(|dir| fs::metadata(dir).ok());
            dir.is_some_and(|dir| shard(&dir) != shard(file))
        };
        let moves_link = |from: &str, to: &str| {
            entry(from)
                .is_some_and(|file| !file.is_dir() && file.nlink() > 1 && is_remote(&file, to))
        };
        match step.call {
            Call::Link(from, to) => {
                entry(from).is_some_and(|file| is_remote(&file, from) || is_remote(&file, to))
            }
            Call::LinkOpen(slot, to) => {
                let open = self.mount.handles[slot].as_ref();
                let Some(file) = open.and_then(|open| open.file.metadata().ok()) else {
                    return false;
                };
                let has_remote_name = look::walk(root).unwrap_or_default().iter().any(|path| {
                    let name = path.to_string_lossy();
                    entry(&name)
                        .is_some_and(|other| other.ino() == file.ino() && is_remote(&file, &name))
                });
                has_remote_name || is_remote(&file, to)
            }
            Call::Rename(from, to, flags) => {
                moves_link(from, to) || flags == RenameFlags::EXCHANGE && moves_link(to, from)
            }
            _ => false,
        }
    }

    fn look(&mut self, via: usize) -> Result<Option<String>> {
        let all = |_: &Path| false;
        let local = look(&self.local, via, &mut self.times.0, &all).context("the local disk")?;
        let mount = look(&self.mount, via, &mut self.times.1, &all).context("the mount")?;
        // All files were synced.
        self.unsynced = Unsynced::default();
        self.unsynced.note(&self.local)?;
        Ok(difference(&local, &mount))
    }

    /// Compares both sides after a kill. Open files may have lost unsynced writes, so their contents are checked
    /// separately and copied to the local disk.
    fn recover(&mut self) -> Result<Option<String>> {
        self.times = Default::default();
        let (here, there) = (self.local.root(0).to_owned(), self.mount.root(0).to_owned());
        let mut open = Vec::new();
        for path in look::walk(&here)? {
            let meta = fs::symlink_metadata(&path)?;
            if meta.is_file() && self.unsynced.is_open(meta.ino()) {
                open.push((path.strip_prefix(&here)?.to_owned(), meta.ino()));
            }
        }
        let skips = |path: &Path| {
            open.iter().any(|(name, _)| {
                path.ends_with(name) && { path == here.join(name) || path == there.join(name) }
            })
        };
        let local = look(&self.local, 0, &mut self.times.0, &skips).context("the local disk")?;
        let mount = look(&self.mount, 0, &mut self.times.1, &skips).context("the mount")?;
        if let Some(found) = difference(&local, &mount) {
            return Ok(Some(format!("after a kill: {found}")));
        }
        for (name, inode) in &open {
            let found = File::open(there.join(name))?;
            let (len, bytes) = (found.metadata()?.len(), contents(&found)?);
            if let Some(fault) = self.unsynced.fault(*inode, &bytes) {
                return Ok(Some(format!("after a kill: {}: {fault}", name.display())));
            }
            take_over(&here.join(name), len, &bytes)?;
            for side in [&here, &there] {
                let time = Timespec {
                    tv_sec: 1,
                    tv_nsec: 1,
                };
                let times = Timestamps {
                    last_access: time,
                    last_modification: time,
                };
                rustix::fs::utimensat(CWD, side.join(name), &times, AtFlags::empty())?;
            }
        }
        self.times = Default::default();
        self.unsynced = Unsynced::default();
        Ok(None)
    }
}

/// Gives a local file the contents that [`contents`] found.
fn take_over(path: &Path, len: u64, bytes: &[u8]) -> Result<()> {
    let file = File::options().write(true).open(path)?;
    file.set_len(len)?;
    let near = bytes.len().min(call::NEAR as usize);
    file.write_all_at(&bytes[..near], 0)?;
    file.write_all_at(&bytes[near..], call::FAR - call::NEAR)?;
    file.set_len(len)?;
    Ok(())
}

/// The seeds in `QUARRY_MODEL_SEEDS`, or else `few` seeds.
///
/// # Errors
/// The variable is not a list of numbers and ranges such as `7 10-20`.
pub fn seeds(few: u64) -> Result<Vec<u64>> {
    let Ok(text) = std::env::var("QUARRY_MODEL_SEEDS") else {
        return Ok((1..=few).collect());
    };
    let mut seeds = Vec::new();
    for word in text.split_whitespace() {
        let (from, to) = word.split_once('-').unwrap_or((word, word));
        let number = |text: &str| {
            text.parse::<u64>()
                .with_context(|| format!("'{text}' is no seed"))
        };
        seeds.extend(number(from)?..=number(to)?);
    }
    anyhow::ensure!(
        !seeds.is_empty(),
        "QUARRY_MODEL_SEEDS '{text}' names no seed"
    );
    Ok(seeds)
}
