//! Opens and verifies the source of a restore: a checkpoint with its archive, or the directory of a metaserver that survived.

use super::archive::{ArchiveReport, Replay};
use super::format::{Header, Reader};
use super::{Keyring, export, failed, markers};
use crate::server::{DirectoryLock, has_state, shard_dir};
use quarry_common::identity::Authority;
use quarry_common::ids::{Epoch, ShardId};
use quarry_common::sync::lock;
use quarry_common::time::Nanos;
use quarry_common::version::Build;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_raft as raft;
use quarry_metaserver_raft::Replayed;
use quarry_metaserver_state::engine::level;
use quarry_metaserver_state::engine::sharding::cancellation::Cancellations;
use quarry_metaserver_state::machine::apply::Machine;
use quarry_metaserver_store::{
    Batch, Family, Kv, Loader, Resources, Rocks, RocksOptions, in_parallel, read_all,
};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// A verified copy of the state.
pub struct Source {
    /// The description of the copy.
    pub header: Header,
    /// How far a survivor's log reaches. `None` for a checkpoint.
    pub log: Option<Replayed>,
    /// The directory that remembers restores from this source.
    home: PathBuf,
    records: Records,
}

enum Records {
    File(PathBuf, Keyring),
    /// The fields are dropped in this order, so the states are closed before they are removed.
    State {
        shards: Vec<Arc<dyn Kv>>,
        scratch: Scratch,
    },
}

/// A directory that is removed when this is dropped.
struct Scratch(PathBuf);

impl Scratch {
    fn create(path: &Path) -> Result<Scratch> {
        let created = DirBuilder::new().mode(0o700).create(path);
        created.map_err(|error| failed("create", path, error))?;
        Ok(Scratch(path.to_owned()))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).ok();
    }
}

impl Source {
    /// Reads a checkpoint in full. Blocks.
    ///
    /// # Errors
    /// `ChecksumMismatch` if it is damaged or incomplete; `Invalid` if it is no checkpoint; IO errors.
    pub fn checkpoint(path: &Path) -> Result<Source> {
        Source::checkpoint_with(path, &Keyring::default())
    }

    /// Like [`Source::checkpoint`], for a file that may be encrypted.
    #[doc(hidden)]
    pub fn checkpoint_with(path: &Path, keys: &Keyring) -> Result<Source> {
        let header = Reader::read_all(path, keys, |_, _| Ok(()))?.header;
        Build::current().check_level("this program", header.level)?;
        Ok(Source {
            header,
            log: None,
            home: path.parent().unwrap_or(Path::new(".")).to_owned(),
            records: Records::File(path.to_owned(), keys.clone()),
        })
    }

    /// Advances a checkpoint to the last cut of its archive that is not after `until`, in the new directory `scratch`.
    /// Returns `None` if it has no archive. Blocks.
    ///
    /// # Errors
    /// `Invalid` if the checkpoint is after `until`; the archive has a gap or is damaged; IO errors.
    #[doc(hidden)]
    pub fn replay_archive(
        &mut self,
        until: Option<Nanos>,
        scratch: &Path,
    ) -> Result<Option<ArchiveReport>> {
        let Records::File(path, keys) = &self.records else {
            return Ok(None);
        };
        if let Some(until) = until.filter(|until| *until < self.header.taken_at) {
            let text = format!(
                "{} is of {}, which is after {}: name an older checkpoint, or its directory",
                path.display(),
                self.header.taken_at.timestamp(),
                until.timestamp()
            );
            return Err(Error::new(Code::Invalid, text));
        }
        let keys = keys.clone();
        let Some(replay) = Replay::plan(&self.home, &self.header, until, &keys)? else {
            return Ok(None);
        };
        if let Some(cut) = &replay.cut {
            let cleanup = Scratch::create(scratch)?;
            let shards = self.load_into(scratch, cut.position.0.len() as u32)?;
            replay.apply(&shards)?;
            let authority = Authority::from_pem(&self.header.authority)?;
            let settings = self.header.configuration().cloned().collect();
            let header = export::header(
                &*shards[0],
                self.header.server,
                &authority,
                settings,
                cut.time,
            )?;
            Build::current().check_level("this program", header.level)?;
            self.header = header;
            self.records = Records::State {
                shards,
                scratch: cleanup,
            };
        }
        Ok(Some(replay.report()))
    }

    /// Copies a stopped metaserver's directory `dir` to the new directory `scratch`, and applies every entry of its log
    /// there. An entry that this metaserver did not know to be committed may have been acknowledged. Blocks.
    ///
    /// # Errors
    /// `Configuration` if the metaserver is running, has no state, lacks a shard or belongs to another CA;
    /// `ChecksumMismatch` if its files are damaged; IO errors.
    pub fn survivor(dir: &Path, authority: &Authority, scratch: &Path) -> Result<Source> {
        let refuse =
            |what: String| Error::new(Code::Configuration, format!("{} {what}", dir.display()));
        let empty = || {
            refuse(
                "holds no metadata: restore from another metaserver, or from a checkpoint".into(),
            )
        };
        if !has_state(dir) {
            return Err(empty());
        }
        let _stopped =
            DirectoryLock::take(dir).map_err(|error| error.context("stop the metaserver first"))?;
        let cleanup = Scratch::create(scratch)?;
        let (kv, log) = replay_copy(dir, scratch, ShardId::FIRST)?;
        let mut header = export::header(&*kv, log.server, authority, Vec::new(), Nanos::now())?;
        header.taken_at = header.taken_at.min(header.version.time());
        if header.epoch == Epoch::ZERO {
            return Err(empty());
        }
        if header.cluster != authority.cluster() {
            let own = header.cluster;
            let other = authority.cluster();
            return Err(refuse(format!(
                "belongs to cluster {own}, but the CA file to cluster {other}: use its own CA file"
            )));
        }
        let others = (1..header.shards).map(ShardId);
        if let Some(missing) = others
            .clone()
            .find(|shard| !has_state(&shard_dir(dir, *shard)))
        {
            return Err(refuse(format!(
                "has no replica of shard {missing}: copy the directory shards/{missing} into it from a stopped member \
                 of that shard, or restore from a checkpoint"
            )));
        }
        let cancellations = Cancellations::load(&*kv)?;
        let mut shards = vec![kv];
        for shard in others {
            let (kv, log) = replay_copy(&shard_dir(dir, shard), &shard_dir(scratch, shard), shard)?;
            if cancellations.has_leftover(shard, log.server) {
                return Err(refuse(format!(
                    "holds a cancelled shard in shards/{shard}: replace that directory with the one of a stopped \
                     member of shard {shard}, or restore from a checkpoint"
                )));
            }
            shards.push(kv);
        }
        Ok(Source {
            header,
            log: Some(log),
            home: dir.to_owned(),
            records: Records::State {
                shards,
                scratch: cleanup,
            },
        })
    }

    /// Takes a number for a new incarnation, above the source's own and those restored from here before.
    pub(super) fn take_number(&self) -> u16 {
        let cluster = self.header.cluster;
        let last = markers::last_restored(&self.home, cluster).max(self.header.epoch.incarnation());
        let number = last.saturating_add(1);
        markers::note_restored(&self.home, cluster, number);
        number
    }

    /// Creates the states of `count` shards in a metaserver's directory, and writes all records to them durably. Blocks.
    pub(super) fn load_into(&self, dir: &Path, count: u32) -> Result<Vec<Arc<dyn Kv>>> {
        let resources = Resources::from(RocksOptions::default());
        let mut targets = Vec::new();
        for shard in 0..count {
            let dir = shard_dir(dir, ShardId(shard));
            quarry_common::durable::create_directory(&dir)
                .map_err(|error| failed("create", &dir, error))?;
            targets.push(Rocks::open_with(&dir.join("state"), &resources)?);
        }
        match &self.records {
            Records::File(path, keys) => self.load_file(path, keys, &targets)?,
            Records::State { shards, scratch } => {
                in_parallel(
                    shards.iter().zip(&targets).enumerate(),
                    |(shard, (state, target))| {
                        let copy = Scratch(scratch.0.join(format!("copy-{shard}")));
                        state.export(&copy.0)?;
                        target.import(&copy.0)?;
                        forget_raft_group(target)
                    },
                )?;
            }
        }
        Ok(targets
            .into_iter()
            .map(|target| Arc::new(target) as Arc<dyn Kv>)
            .collect())
    }

    fn load_file(&self, path: &Path, keys: &Keyring, targets: &[Rocks]) -> Result<()> {
        let replaced = || {
            let text = "the checkpoint was replaced during the restore: try again";
            Error::new(Code::Changed, text)
        };
        let loaders = targets
            .iter()
            .map(|target| Loader::new(target).map(Mutex::new));
        let loaders = loaders.collect::<Result<Vec<_>>>()?;
        let read = Reader::read_all(path, keys, |shard, block| {
            lock(loaders.get(shard.0 as usize).ok_or_else(replaced)?).add(block)
        })?;
        if read.header != self.header {
            return Err(replaced());
        }
        loaders.iter().try_for_each(|loader| lock(loader).finish())
    }
}

fn forget_raft_group(state: &Rocks) -> Result<()> {
    let mut batch = Batch::new();
    for key in read_all(state, Family::System, export::RAFT_KEYS, |key, _| {
        Ok(key.to_vec())
    })? {
        batch.delete(Family::System, key);
    }
    state.write(&batch)?;
    state.flush()
}

/// Copies the replica of `shard` in `dir` to `scratch`, and applies its whole log there.
fn replay_copy(dir: &Path, scratch: &Path, shard: ShardId) -> Result<(Arc<dyn Kv>, Replayed)> {
    fs::create_dir_all(scratch).map_err(|error| failed("create", scratch, error))?;
    for part in ["state", "log", "snapshots"] {
        if dir.join(part).exists() {
            copy_tree(&dir.join(part), &scratch.join(part))?;
        }
    }
    let replay = || {
        let rocks = Rocks::open(&scratch.join("state"), RocksOptions::default())?;
        let kv: Arc<dyn Kv> = Arc::new(rocks);
        level::check_supported(&*kv, dir)?;
        let log = raft::replay(scratch, Arc::clone(&kv), Arc::new(Machine::new()))?;
        if log.shard != shard {
            let text = format!("it holds shard {} instead of shard {shard}", log.shard);
            return Err(Error::new(Code::Configuration, text));
        }
        Ok((kv, log))
    };
    replay().map_err(|error| error.context(format!("cannot read a copy of {}", dir.display())))
}

/// Copies a directory. RocksDB never changes a table file, so those are linked where that is possible.
fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir(to).map_err(|error| failed("create", to, error))?;
    for entry in fs::read_dir(from).map_err(|error| failed("list", from, error))? {
        let entry = entry.map_err(|error| failed("list", from, error))?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        let is_table = source
            .extension()
            .is_some_and(|extension| extension == "sst");
        if source.is_dir() {
            copy_tree(&source, &target)?;
        } else if !is_table || fs::hard_link(&source, &target).is_err() {
            fs::copy(&source, &target).map_err(|error| failed("copy", &source, error))?;
        }
    }
    Ok(())
}
