//! Finds the checkpoints from which the archive can be replayed, and the segments that none of them needs.

use super::segment::Segment;
use super::{History, Position};
use crate::recovery::{format, store};
use quarry_common::Result;
use quarry_common::time::Nanos;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The archive is kept for checkpoints up to this age. Deleted data lasts a day, and the margin allows for a daily schedule.
const KEPT_FOR: Duration = Duration::from_secs(25 * 3_600);

/// A checkpoint whose position is known.
pub(super) struct Base {
    pub(super) path: PathBuf,
    pub(super) taken_at: Nanos,
    pub(super) position: Position,
}

/// The readable checkpoints of a history, the newest first.
pub(super) fn bases(dir: &Path, history: History) -> Result<impl Iterator<Item = Base>> {
    let mut names = store::names(dir, &store::prefix(history.cluster))?;
    names.retain(|name| name.ends_with(store::SUFFIX));
    Ok(names.into_iter().rev().filter_map(move |name| {
        let path = dir.join(name);
        let label = format::label(&path).ok()?;
        let anchor = label.log.filter(|anchor| anchor.history == history)?;
        Some(Base {
            path,
            taken_at: label.taken_at,
            position: anchor.position,
        })
    }))
}

/// The segments that precede every recent checkpoint, both by their names and by their ends or their age.
pub(super) fn expired(dir: &Path, history: History) -> Result<Vec<Segment>> {
    let mut bases = bases(dir, history)?;
    let Some(newest) = bases.next() else {
        return Ok(Vec::new());
    };
    let now = newest.taken_at;
    let recent = bases.take_while(|base| now.since(base.taken_at) <= KEPT_FOR);
    let oldest = recent.last().unwrap_or(newest);
    let mut segments = Segment::of_cluster(dir, history.cluster)?;
    segments.retain(|segment| {
        let age = || {
            let modified = fs::metadata(&segment.path).ok()?.modified().ok()?;
            std::time::SystemTime::from(now)
                .duration_since(modified)
                .ok()
        };
        let is_old = || age().is_some_and(|age| age > KEPT_FOR);
        if segment.restored_at != history.restored_at {
            return segment.restored_at < history.restored_at && is_old();
        }
        // The start of a chain may continue the previous leader's archive in another directory.
        let starts_chain = || {
            segment
                .end()
                .is_some_and(|end| end.chain.start.total() == segment.start)
        };
        segment.start < oldest.position.total()
            && (is_old() || (segment.ends_by(&oldest.position) && !starts_chain()))
    });
    Ok(segments)
}
