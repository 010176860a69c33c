//! Transfers a snapshot to another member, file by file, each with its length and CRC.
//!
//! The receiver writes into a separate directory and syncs each file. It passes the snapshot to the state machine only
//! when it is complete and verified. An interrupted transfer is discarded and restarted from the beginning.

use super::wire::{FileEnd, FileHead, SnapshotAnswer, SnapshotHead};
use crate::snapshot::SnapshotCopy;
use crate::types::{NodeId, Types};
use bytes::Bytes;
use openraft::Vote;
use quarry_common::checksum::Crc;
use quarry_common::durable::sync_directory;
use quarry_common::ids::ShardId;
use quarry_common::net::{BulkReader, BulkWriter, RecvStream, SendStream};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{DiskSpace, blocking, io_error};
use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard, watch};

/// Bytes read, sent and written at a time.
const PIECE_LEN: usize = 1 << 20;

/// The limit on files per snapshot. A table file holds 64 MiB, so no real state comes close.
const FILES_MAX: u32 = 1 << 16;

/// The limit on the length of a file name. RocksDB's names are shorter.
const NAME_LEN_MAX: usize = 64;

/// A transfer that makes no progress for this long is aborted.
const STALLED_AFTER: Duration = Duration::from_secs(15);

/// The receiver reports no progress while it verifies and installs a snapshot, which reads the whole state. It
/// gets this long after the last byte, plus a second for each [`INSTALLED_LEN_PER_SECOND`]. If it dies, the connection
/// ends sooner.
const INSTALLED_WITHIN: Duration = Duration::from_secs(1_800);
const INSTALLED_LEN_PER_SECOND: u64 = 4 << 20;

/// The least space that a received snapshot must leave free, so that the Raft log on the same disk does not run out.
const SPARE_LEN: u64 = 256 << 20;

async fn moving<T>(step: impl Future<Output = Result<T>>) -> Result<T> {
    let stalled = |_| {
        let text = format!(
            "the transfer made no progress for {} s",
            STALLED_AFTER.as_secs()
        );
        Err(Error::new(Code::Disconnected, text))
    };
    tokio::time::timeout(STALLED_AFTER, step)
        .await
        .unwrap_or_else(stalled)
}

/// Sends a snapshot, and returns the receiver's vote once it is installed there. Dropping the future aborts the
/// transfer.
///
/// # Errors
/// A disk or stream error, or the receiver's refusal.
pub(crate) async fn send(
    (send, recv): (SendStream, RecvStream),
    shard: ShardId,
    vote: Vote<NodeId>,
    snapshot: &openraft::Snapshot<Types>,
) -> Result<Vote<NodeId>> {
    let mut writer = BulkWriter::new(send);
    let mut reader = BulkReader::new(recv);
    let files = files_of(&snapshot.snapshot.copy_dir())?;
    let head = SnapshotHead {
        shard,
        vote,
        meta: snapshot.meta.clone(),
        files: files.len() as u32,
        len: files.iter().map(|(_, _, len)| len).sum(),
    };
    let sent = async {
        moving(writer.write_message(&head)).await?;
        for (path, name, len) in files {
            send_file(&mut writer, &path, FileHead { name, len }).await?;
        }
        writer.finish()
    };
    let answer = async {
        let answer = reader.read_message::<SnapshotAnswer>("the reply to a snapshot");
        let missing = || Err(Error::malformed("no reply to a snapshot"));
        answer.await?.unwrap_or_else(missing)
    };
    let install = INSTALLED_WITHIN + Duration::from_secs(head.len / INSTALLED_LEN_PER_SECOND);
    await_answer(sent, answer, install).await
}

/// Drives `sent`, which may take any time while it makes progress, and then waits up to `install` for the answer. A
/// receiver that refuses the snapshot answers early and stops reading.
async fn await_answer<T>(
    sent: impl Future<Output = Result<()>>,
    answer: impl Future<Output = Result<T>>,
    install: Duration,
) -> Result<T> {
    let late = |_| {
        let text = format!(
            "the snapshot was sent, but not installed within {} s",
            install.as_secs()
        );
        Err(Error::new(Code::Disconnected, text))
    };
    tokio::pin!(answer);
    tokio::select! {
        biased;
        answer = &mut answer => answer,
        sent = sent => match sent {
            Ok(()) => tokio::time::timeout(install, answer).await.unwrap_or_else(late),
            // The receiver's refusal may still arrive, and explains the failure better.
            Err(error) => match tokio::time::timeout(Duration::from_secs(1), answer).await {
                Ok(Err(reason)) if reason.code != Code::Disconnected => Err(reason),
                _ => Err(error),
            },
        },
    }
}

/// The files of a copy with their names and lengths.
fn files_of(copy: &Path) -> Result<Vec<(PathBuf, String, u64)>> {
    let failed = |error| io_error(copy, "cannot be listed", error);
    let mut files = Vec::new();
    for entry in std::fs::read_dir(copy).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let metadata = entry.metadata().map_err(failed)?;
        match entry.file_name().into_string() {
            Ok(name) if metadata.is_file() && is_file_name(&name) => {
                files.push((entry.path(), name, metadata.len()));
            }
            _ => {
                let what = entry.path();
                return Err(Error::bug(format!(
                    "unexpected entry {} in a snapshot",
                    what.display()
                )));
            }
        }
    }
    Ok(files)
}

async fn send_file(writer: &mut BulkWriter, path: &Path, head: FileHead) -> Result<()> {
    let failed = |error| io_error(path, "cannot be read", error);
    let mut file = File::open(path).map_err(failed)?;
    let mut left = head.len;
    moving(writer.write_message(&head)).await?;
    let mut crc = Crc::default();
    while left > 0 {
        let mut piece = vec![0; PIECE_LEN.min(usize::try_from(left).unwrap_or(PIECE_LEN))];
        blocking(|| file.read_exact(&mut piece)).map_err(failed)?;
        crc = crc.then(Crc::of(&piece), piece.len() as u64);
        left -= piece.len() as u64;
        moving(writer.write(Bytes::from(piece))).await?;
    }
    moving(writer.write_message(&FileEnd { crc })).await
}

/// Admits one incoming snapshot at a time, because two would need twice the space. A new transfer replaces a running
/// one, whose sender has either abandoned it or lost the leadership and may be partitioned.
#[derive(Default)]
pub(crate) struct Arrivals {
    /// The sequence number of the latest transfer.
    latest: watch::Sender<u64>,
    receiving: Mutex<()>,
}

impl Arrivals {
    /// Aborts the running transfer, if any, and waits until it has ended.
    pub(crate) async fn begin(&self) -> ReceivePermit<'_> {
        let mut number = 0;
        self.latest.send_modify(|latest| {
            *latest += 1;
            number = *latest;
        });
        ReceivePermit {
            number,
            latest: self.latest.subscribe(),
            _only: self.receiving.lock().await,
        }
    }
}

/// The exclusive right to receive a snapshot.
pub(crate) struct ReceivePermit<'a> {
    number: u64,
    latest: watch::Receiver<u64>,
    _only: MutexGuard<'a, ()>,
}

impl ReceivePermit<'_> {
    /// Whether a later snapshot is waiting for this permit.
    #[cfg(test)]
    pub(crate) fn is_replaced(&self) -> bool {
        *self.latest.borrow() != self.number
    }

    /// Writes all files of a snapshot, as [`Arriving::receive`] does.
    ///
    /// # Errors
    /// The errors of that function, and `Overloaded` when a later snapshot replaces this one.
    pub(crate) async fn receive(
        &mut self,
        arriving: &mut Arriving,
        to: &SnapshotCopy,
    ) -> Result<()> {
        let number = self.number;
        tokio::select! {
            biased;
            _ = self.latest.wait_for(|latest| *latest != number) => Err(Error::new(
                Code::Overloaded,
                "this metaserver has started to receive another snapshot",
            )),
            received = arriving.receive(to) => received,
        }
    }
}

/// An incoming snapshot.
pub(crate) struct Arriving {
    writer: BulkWriter,
    reader: BulkReader,
    pub(crate) head: SnapshotHead,
}

impl Arriving {
    /// Reads the header.
    ///
    /// # Errors
    /// `Malformed`, or a stream error.
    pub(crate) async fn begin(send: SendStream, recv: RecvStream) -> Result<Arriving> {
        let writer = BulkWriter::new(send);
        let mut reader = BulkReader::new(recv);
        let head = moving(reader.read_message::<SnapshotHead>("a snapshot header")).await?;
        let head =
            head.ok_or_else(|| Error::malformed("a snapshot stream ended before its header"))?;
        if head.files > FILES_MAX {
            return Err(Error::malformed(format!(
                "a snapshot has too many files: {}",
                head.files
            )));
        }
        Ok(Arriving {
            writer,
            reader,
            head,
        })
    }

    /// Writes all files into the directory of `to`, durably.
    ///
    /// # Errors
    /// `DamagedOnTheWay` for a wrong CRC, `Malformed` if the files do not match the header, `DiskFull`, or a disk or
    /// stream error.
    async fn receive(&mut self, to: &SnapshotCopy) -> Result<()> {
        let dir = to.copy_dir();
        check_space(&dir, self.head.len)?;
        let mut left = self.head.len;
        for _ in 0..self.head.files {
            let head = moving(
                self.reader
                    .read_message::<FileHead>("a snapshot file header"),
            )
            .await?;
            let head = head.ok_or_else(|| Error::malformed("a snapshot ended early"))?;
            if !is_file_name(&head.name) {
                let text = format!("invalid file name {:?} in a snapshot", head.name);
                return Err(Error::malformed(text));
            }
            left = left
                .checked_sub(head.len)
                .ok_or_else(|| Error::malformed("a snapshot is longer than its header says"))?;
            self.receive_file(&dir.join(&head.name), head.len).await?;
        }
        if left > 0 {
            return Err(Error::malformed(
                "a snapshot is shorter than its header says",
            ));
        }
        moving(self.reader.read_end()).await?;
        blocking(|| sync_directory(&dir)).map_err(|error| io_error(&dir, "cannot be synced", error))
    }

    async fn receive_file(&mut self, path: &Path, len: u64) -> Result<()> {
        let failed = |error| io_error(path, "cannot be written", error);
        // `create_new` rejects a duplicate file name.
        let mut file = File::create_new(path).map_err(failed)?;
        let mut left = len;
        let mut crc = Crc::default();
        while left > 0 {
            let count = PIECE_LEN.min(usize::try_from(left).unwrap_or(PIECE_LEN));
            let pieces = moving(self.reader.read_exact_pieces(count)).await?;
            left -= count as u64;
            blocking(|| {
                pieces.iter().try_for_each(|piece| {
                    crc = crc.then(Crc::of(piece), piece.len() as u64);
                    file.write_all(piece)
                })
            })
            .map_err(failed)?;
        }
        let end = moving(
            self.reader
                .read_message::<FileEnd>("a snapshot file trailer"),
        )
        .await?;
        let end = end.ok_or_else(|| Error::malformed("a snapshot ended early"))?;
        if end.crc != crc {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let text = format!("snapshot file {name} arrived with a wrong checksum");
            return Err(Error::new(Code::DamagedOnTheWay, text));
        }
        // Sync before installing, because an acknowledged snapshot must survive a power cut.
        blocking(|| file.sync_all()).map_err(failed)
    }

    /// Sends the result to the sender.
    pub(crate) async fn answer(mut self, answer: &SnapshotAnswer) {
        let refused = answer.is_err();
        let reply_sent = async {
            self.writer.write_message(answer).await?;
            self.writer.finish()?;
            if refused {
                self.reader.stop(false);
            }
            self.writer.delivered().await
        };
        if let Err(error) = moving(reply_sent).await {
            tracing::debug!(%error, "cannot send the result to the sender of a snapshot");
        }
    }
}

/// Whether `name` is a plain file name that cannot escape the directory.
fn is_file_name(name: &str) -> bool {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=NAME_LEN_MAX).contains(&name.len()) && name.bytes().all(fits) && !name.starts_with('.')
}

fn check_space(dir: &Path, len: u64) -> Result<()> {
    let space = DiskSpace::of(dir)
        .map_err(|error| io_error(dir, "cannot be checked for free space", error))?;
    let free = space.free;
    // The files are copied into the state if they cannot be hard-linked.
    let copies = if has_hard_links(dir)? { 1 } else { 2 };
    let needed = len
        .saturating_mul(copies)
        .saturating_add(SPARE_LEN.max(len / 8));
    if needed <= free {
        return Ok(());
    }
    let text = format!(
        "a snapshot of {len} bytes needs {needed} bytes in {}, but only {free} bytes are free: free some space",
        dir.display()
    );
    Err(Error::new(Code::DiskFull, text))
}

fn has_hard_links(dir: &Path) -> Result<bool> {
    let failed = |error| io_error(dir, "cannot be written", error);
    let (file, link) = (dir.join(".probe"), dir.join(".link"));
    File::create(&file).map_err(failed)?;
    let is_linked = std::fs::hard_link(&file, &link).is_ok();
    if is_linked {
        std::fs::remove_file(link).map_err(failed)?;
    }
    std::fs::remove_file(file).map_err(failed)?;
    Ok(is_linked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshots_files_stay_in_its_directory() {
        for name in [
            "000012.sst",
            "MANIFEST-000004",
            "CURRENT",
            "OPTIONS-000007",
            "dump",
        ] {
            assert!(is_file_name(name), "{name}");
        }
        let long = "x".repeat(NAME_LEN_MAX + 1);
        for name in [
            "",
            ".",
            "..",
            "../state",
            "a/b",
            "/etc/passwd",
            "a\0",
            ".hidden",
            &long,
        ] {
            assert!(!is_file_name(name), "{name:?}");
        }
    }

    #[tokio::test]
    async fn the_time_for_installing_starts_when_all_is_sent() {
        let install = Duration::from_millis(20);
        let (done, installed) = tokio::sync::oneshot::channel();
        let sent = async {
            tokio::time::sleep(5 * install).await;
            done.send(()).unwrap();
            Ok(())
        };
        let answer = async { installed.await.map_err(|_| Error::bug("not sent")) };
        assert_eq!(await_answer(sent, answer, install).await, Ok(()));
        let never = std::future::pending::<Result<()>>();
        let error = await_answer(async { Ok(()) }, never, install).await;
        assert_eq!(error.unwrap_err().code, Code::Disconnected);
    }

    #[test]
    fn a_snapshot_that_does_not_fit_is_refused_before_it_is_written() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(check_space(dir.path(), 1), Ok(()));
        let error = check_space(dir.path(), u64::MAX / 4).unwrap_err();
        assert_eq!(error.code, Code::DiskFull);
    }
}
