//! Stores a fragment by copying it from another disk, or by computing it from k others.
//!
//! The choice is made for each frame, so the intact parts of quarantined fragments are used as well. The result
//! replaces the disk's old fragment only if it matches the CRC in the chunk's record, and has been synced and read
//! back.

use super::ExpectedFragment;
use super::survey::{Depth, Survey};
use crate::disk::Disk;
use crate::fragment;
use crate::node::Node;
use crate::repair::fetch::{self, Outcome, Priority, is_held, is_out};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::erasure::{self, Fetched, FragmentIndex, FragmentSource, Trailer};
use quarry_common::ids::DiskId;
use quarry_common::limits::FRAME_LEN_MAX;
use quarry_common::sync::lock;
use quarry_common::token::Capability;
use quarry_common::wire::data::fragment::FragmentTarget;
use quarry_common::wire::data::frame;
use quarry_common::{Code, Error, Kind, Result};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

/// Stores a fragment on `disk` from the disks of its row. Only if those cannot supply it, it asks `others` as well.
///
/// Returns the outcome, and the disks that did not answer.
pub(super) async fn restore(
    node: &Arc<Node>,
    disk: &Disk,
    wanted: &ExpectedFragment,
    others: Vec<DiskId>,
    priority: Priority,
) -> (Outcome, Vec<DiskId>) {
    let mut survey = Survey::default();
    let restoring = try_restore(node, disk, wanted, others, priority, &mut survey);
    let outcome = Box::pin(restoring).await.unwrap_or_else(Outcome::Later);
    (outcome, survey.silent.into_keys().collect())
}

async fn try_restore(
    node: &Arc<Node>,
    disk: &Disk,
    wanted: &ExpectedFragment,
    others: Vec<DiskId>,
    priority: Priority,
    survey: &mut Survey,
) -> Result<Outcome> {
    if node.doomed.contains(wanted.pool, wanted.record.chunk) {
        return Ok(Outcome::Nobody);
    }
    if is_held(node, disk, wanted.stored()).await? {
        return Ok(Outcome::Stored);
    }
    let map = node.membership.map();
    let inside = map.locate(wanted.pool, wanted.record.chunk)?.1.sources();
    survey.ask(node, wanted, inside.clone(), Depth::Quick).await;
    if store(node, disk, wanted, survey, priority).await.is_ok() {
        return Ok(Outcome::Stored);
    }
    *survey = Survey::default();
    survey.ask(node, wanted, inside, Depth::Full).await;
    let mut stored = store(node, disk, wanted, survey, priority).await;
    // An unresponsive disk may have the missing data, so retry later, unless it is out and thus unlikely to return.
    let awaited = survey.silent.iter().find(|(disk, _)| !is_out(&map, **disk));
    if let (Err(_), Some((_, error))) = (&stored, awaited) {
        return Err(error.clone());
    }
    if stored.as_ref().is_err_and(is_final) && !others.is_empty() {
        survey.ask(node, wanted, others, Depth::Full).await;
        stored = store(node, disk, wanted, survey, priority).await;
    }
    match stored {
        Ok(()) => Ok(Outcome::Stored),
        Err(error) if is_final(&error) => {
            tracing::debug!("cannot rebuild {}: {error}", wanted.name());
            Ok(Outcome::Nobody)
        }
        Err(error) => Err(error),
    }
}

/// Whether the sources cannot supply the fragment, as opposed to a transient failure.
fn is_final(error: &Error) -> bool {
    error.kind() == Kind::Corrupt && error.code != Code::DiskFailed
}

/// Reads the fragment from the sources that a survey has found, and stores it.
async fn store(
    node: &Node,
    disk: &Disk,
    wanted: &ExpectedFragment,
    survey: &Survey,
    priority: Priority,
) -> Result<()> {
    let (stored, name) = (wanted.stored(), wanted.name());
    let _busy = node.budgets.transfer(disk.identity().disk, stored.len);
    let sources = Sources {
        node,
        wanted,
        survey,
        failed: Mutex::default(),
    };
    let mut at = 0;
    let mut crc = Crc::default();
    let mut trailer = None;
    // Read the first frame before creating the file, so that an attempt without sources creates none.
    let mut pieces = Box::pin(sources.read_frame(at, &mut trailer)).await?;
    let mut writer = fetch::create(node, disk, stored, fetch::BUSY_WAIT).await?;
    loop {
        let len: usize = pieces.iter().map(Bytes::len).sum();
        let crcs = frame::compute_crcs(at, &pieces);
        for (part_len, part) in frame::parts(at, len as u32).zip(&crcs) {
            crc = crc.then(*part, part_len as u64);
        }
        if priority == Priority::Paced {
            node.pace.take_for(disk.identity().disk, len).await;
        }
        writer.append(pieces, &crcs).await?;
        at += FRAME_LEN_MAX as u32;
        if at >= stored.len {
            break;
        }
        quarry_common::test_hooks::hold("rebuild-writing").await;
        pieces = Box::pin(sources.read_frame(at, &mut trailer)).await?;
    }
    if crc != stored.crc {
        let text = format!("the rebuilt {name} does not match the checksum in its record");
        tracing::error!("{text}");
        return Err(Error::new(Code::ChecksumMismatch, text));
    }
    if node.doomed.contains(wanted.pool, stored.chunk) {
        let text = "the metaservers marked the chunk for deletion in the meantime";
        return Err(Error::new(Code::ChunkMissing, text));
    }
    quarry_common::test_hooks::hold("rebuild-written").await;
    writer.seal(stored.len, stored.crc).await?;
    node.tally.add_copied(disk.identity().disk, stored.len);
    quarry_common::test_hooks::hold("rebuild-stored").await;
    Ok(())
}

/// The fragments of one chunk, on the disks that a survey has found.
struct Sources<'a> {
    node: &'a Node,
    wanted: &'a ExpectedFragment,
    survey: &'a Survey,
    /// The disks that have stopped answering. Later frames do not wait for them again.
    failed: Mutex<BTreeMap<DiskId, Error>>,
}

impl Sources<'_> {
    fn failed(&self) -> MutexGuard<'_, BTreeMap<DiskId, Error>> {
        lock(&self.failed)
    }

    /// The frame of the wanted fragment at `at`. `trailer` is read when the first frame has to be computed.
    async fn read_frame(&self, at: u32, trailer: &mut Option<Trailer>) -> Result<Vec<Bytes>> {
        let wanted = self.wanted;
        let record = &self.wanted.record;
        let len = (wanted.stored().len - at).min(FRAME_LEN_MAX as u32);
        let not_copied = match self.fetch(wanted.index, at, len).await {
            Ok(fetched) => return Ok(fetched.pieces),
            Err(error) => error,
        };
        let computing = async {
            let trailer = match trailer {
                Some(known) => known,
                unknown => {
                    let mut indexes = wanted.scheme.indexes();
                    let first = indexes.find(|index| !self.is_suspect(*index));
                    let committed = (record.len, record.crc);
                    let first = first.unwrap_or(wanted.index);
                    let read = erasure::read_trailer(self, wanted.scheme, Some(committed), first);
                    unknown.insert(read.await?)
                }
            };
            erasure::rebuild(self, trailer, wanted.index, at, len).await
        };
        // If the copy may succeed later, the fragment is not lost.
        let cause = |error| if is_final(&not_copied) { error } else { not_copied };
        computing.await.map_err(cause)
    }
}

impl FragmentSource for Sources<'_> {
    async fn fetch(&self, index: FragmentIndex, offset: u32, len: u32) -> Result<Fetched> {
        let pool = self.wanted.pool;
        let chunk = self.wanted.record.chunk;
        let map = self.node.membership.map();
        let mut failure = Error::new(Code::ChunkMissing, "no disk has it intact");
        for &(is_quarantined, disk) in self.survey.disks(index) {
            let known = self.failed().get(&disk).cloned();
            let read = match known {
                Some(error) => Err(error),
                None => {
                    let target = FragmentTarget {
                        disk,
                        pool,
                        chunk,
                        index,
                        capability: Capability::none(pool, chunk),
                    };
                    Box::pin(fragment::fetch(self.node, &map, &target, offset, len)).await
                }
            };
            match read {
                Ok(fetched) => return Ok(fetched),
                // Its stream may end where the disk cannot read it, which says nothing about the other frames.
                Err(_) if is_quarantined => {}
                Err(error) if !is_final(&error) => {
                    self.failed().insert(disk, error.clone());
                    failure = error;
                }
                Err(error) if is_final(&failure) => failure = error,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    fn is_suspect(&self, index: FragmentIndex) -> bool {
        let failed = self.failed();
        let mut disks = self.survey.disks(index).iter();
        !self.survey.is_intact(index) || disks.all(|(_, disk)| failed.contains_key(disk))
    }
}
