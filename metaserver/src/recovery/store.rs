//! A directory of checkpoints: writing one, finding the newest, and deleting old ones.
//!
//! A file is named `quarry-CLUSTER-iINCARNATION-TIME.checkpoint`, with `-auto` before the dot if a schedule wrote it. The
//! names of one cluster sort by age. A file gets its name only after it has been synced and read back.

use super::failed;
use super::format::{CHECKPOINT, Frame, Header, Label, Reader, Summary, label};
use super::frames::FrameWriter;
use quarry_common::durable::{create_directory, sync_directory};
use quarry_common::ids::ClusterId;
use quarry_common::retention::Retention;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::protection::PublicKey;
use quarry_common::{Code, Error, Result, codec};
use std::fs::{self, DirBuilder, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(super) const PREFIX: &str = "quarry-";
pub(super) const SUFFIX: &str = ".checkpoint";
const SCHEDULED: &str = "-auto.checkpoint";
const PARTIAL: &str = ".partial";

/// The digits of the cluster id in a name.
const CLUSTER_DIGITS: usize = 8;

/// A partial file that has not changed for this long was left by a crash.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// A checkpoint that is being written. Dropping it removes the partial file.
pub struct NewCheckpoint {
    dir: PathBuf,
    path: PathBuf,
    partial: PathBuf,
    writer: FrameWriter,
}

impl NewCheckpoint {
    /// Begins a checkpoint in `dir` with the payload of its first frame. The file gets mode 0600, and `dir` is created
    /// with mode 0700 if it is missing.
    ///
    /// # Errors
    /// The directory cannot be created or written; `Malformed` if `first` is not a header.
    pub fn begin(dir: &Path, first: &[u8], is_scheduled: bool) -> Result<NewCheckpoint> {
        NewCheckpoint::begin_with_key(dir, first, is_scheduled, None)
    }

    /// Like [`NewCheckpoint::begin`], but encrypts the file if there is a `key`.
    #[doc(hidden)]
    pub fn begin_with_key(
        dir: &Path,
        first: &[u8],
        is_scheduled: bool,
        key: Option<&PublicKey>,
    ) -> Result<NewCheckpoint> {
        let Frame::Header(header) = codec::decode("the header of a checkpoint", first)? else {
            return Err(Error::malformed(
                "a checkpoint does not begin with its header",
            ));
        };
        create_private(dir).map_err(|error| failed("create the directory", dir, error))?;
        let name = name(&header, is_scheduled);
        let partial = dir.join(format!("{name}{PARTIAL}"));
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&partial);
        let file = file.map_err(|error| failed("create a file in", dir, error))?;
        let label = codec::encode(&Label::of(&header));
        let writer = FrameWriter::new(file, &CHECKPOINT, key, &label).map_err(|error| {
            fs::remove_file(&partial).ok();
            failed("write to", dir, error)
        })?;
        let mut checkpoint = NewCheckpoint {
            dir: dir.to_owned(),
            path: dir.join(name),
            partial,
            writer,
        };
        checkpoint.append(first).map(|()| checkpoint)
    }

    /// Appends the next frame.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn append(&mut self, payload: &[u8]) -> Result<()> {
        self.writer
            .append(payload)
            .map_err(|error| failed("write to", &self.dir, error))
    }

    /// Syncs the file, verifies all of it from the device, and gives it its name.
    ///
    /// # Errors
    /// `ChecksumMismatch` if it does not read back or frames are missing; IO errors.
    pub fn finish(self) -> Result<Summary> {
        self.finish_unless(|| Ok(()))
    }

    /// Like [`NewCheckpoint::finish`], but stops at the first error of `check`, which is called for each block.
    pub(crate) fn finish_unless(self, check: impl Fn() -> Result<()> + Sync) -> Result<Summary> {
        let unwritten = |error| failed("write to", &self.dir, error);
        self.writer.file.sync_all().map_err(unwritten)?;
        // Only a hint. Where it is ignored, the verification reads the page cache.
        rustix::fs::fadvise(&self.writer.file, 0, None, rustix::fs::Advice::DontNeed).ok();
        let summary = Reader::read_all(&self.partial, &self.writer.keyring(), |_, _| check())?;
        fs::rename(&self.partial, &self.path).map_err(unwritten)?;
        sync_directory(&self.dir).map_err(unwritten)?;
        let path = self.path.clone();
        Ok(Summary { path, ..summary })
    }
}

impl Drop for NewCheckpoint {
    fn drop(&mut self) {
        // It no longer exists after `finish`.
        fs::remove_file(&self.partial).ok();
    }
}

pub(super) fn create_private(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let dir = std::path::absolute(dir)?;
    let parent = dir.parent().unwrap_or(&dir);
    create_directory(parent)?;
    DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    sync_directory(parent)
}

pub(super) fn prefix(cluster: ClusterId) -> String {
    format!("{PREFIX}{}-", &cluster.to_string()[..CLUSTER_DIGITS])
}

fn name(header: &Header, is_scheduled: bool) -> String {
    let time = header
        .taken_at
        .timestamp()
        .strftime("%Y-%m-%dT%H-%M-%S%.3fZ");
    let suffix = if is_scheduled { SCHEDULED } else { SUFFIX };
    format!(
        "{}i{:03}-{time}{suffix}",
        prefix(header.cluster),
        header.epoch.incarnation()
    )
}

/// The names in `dir` that begin with `prefix`, in ascending order.
pub(super) fn names(dir: &Path, prefix: &str) -> Result<Vec<String>> {
    let unlisted = |error| failed("list", dir, error);
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(unlisted)? {
        let name = entry.map_err(unlisted)?.file_name().into_string().ok();
        names.extend(name.filter(|name| name.starts_with(prefix)));
    }
    names.sort();
    Ok(names)
}

/// The newest checkpoint of the newest incarnation in `dir`, by its name.
///
/// # Errors
/// The directory cannot be listed; `Invalid` if it has checkpoints of several clusters.
pub fn newest_checkpoint(dir: &Path) -> Result<Option<PathBuf>> {
    let mut names = names(dir, PREFIX)?;
    names.retain(|name| name.ends_with(SUFFIX));
    let cluster = |name: &String| name.split('-').nth(1).map(str::to_owned);
    if names.first().map(cluster) != names.last().map(cluster) {
        let text = format!(
            "{} has checkpoints of several clusters: name one of the files",
            dir.display()
        );
        return Err(Error::new(Code::Invalid, text));
    }
    Ok(names.pop().map(|name| dir.join(name)))
}

fn directory_of(checkpoint: &Summary) -> &Path {
    checkpoint.path.parent().unwrap_or(Path::new("."))
}

/// The scheduled checkpoints next to `newest`, with their times. A file counts only if both its name and its label say
/// that it is a checkpoint of the same cluster, and it is not newer.
fn scheduled_until(newest: &Summary) -> Result<Vec<(PathBuf, Nanos)>> {
    let own = &newest.header;
    let dir = directory_of(newest);
    let mut scheduled = Vec::new();
    for name in names(dir, &prefix(own.cluster))? {
        let path = dir.join(&name);
        if name.ends_with(SCHEDULED)
            && let Ok(label) = label(&path)
            && label.cluster == own.cluster
            && label.epoch <= own.epoch
            && label.taken_at <= own.taken_at
        {
            scheduled.push((path, label.taken_at));
        }
    }
    Ok(scheduled)
}

/// The time of the oldest scheduled checkpoint next to `newest`.
pub(crate) fn oldest_scheduled(newest: &Summary) -> Result<Nanos> {
    let times = scheduled_until(newest)?.into_iter().map(|(_, time)| time);
    Ok(times.fold(newest.header.taken_at, Nanos::min))
}

/// Deletes the older scheduled checkpoints next to `newest` that `rule` does not keep, and abandoned partial files.
pub(crate) fn prune(newest: &Summary, rule: &Retention) -> Result<()> {
    let dir = directory_of(newest);
    let remove = |path: &Path| fs::remove_file(path).map_err(|error| failed("delete", path, error));
    for name in names(dir, &prefix(newest.header.cluster))? {
        let path = dir.join(&name);
        let age = || fs::metadata(&path).ok()?.modified().ok()?.elapsed().ok();
        let is_partial = (name.strip_suffix(PARTIAL)).is_some_and(|name| name.ends_with(SUFFIX));
        if is_partial && age().is_some_and(|age| age > ABANDONED_AFTER) {
            remove(&path)?;
        }
    }
    let scheduled = scheduled_until(newest)?;
    let kept = rule.kept(&scheduled);
    let paths = scheduled.iter().map(|(path, _)| path);
    let mut expired = paths.filter(|path| !kept.contains(*path) && **path != newest.path);
    expired.try_for_each(|path| remove(path))
}
