//! Finds the files that use given chunks. There is no index from chunks to files, so this scans all extents: first the
//! current ones, then those that only snapshots show.

use super::after;
use super::paths::Paths;
use crate::contents::conversion::Resolver;
use crate::format::history_records::HistoryRecord;
use crate::format::keys;
use crate::format::records::{ExtentRecord, ExtentSource, Record};
use quarry_common::ids::{ChunkId, InodeId, PoolId};
use quarry_common::map::pg_of;
use quarry_common::wire::meta::fsck::{FileUse, Kept, SELECTION_LEN_MAX, Selection};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use std::collections::HashMap;
use std::ops::ControlFlow;

/// The approximate limit on the bytes of a page, and what an entry counts besides its path.
const PAGE_LEN_MAX: usize = 1 << 20;
const ENTRY_LEN: usize = 64;

/// The first byte of a cursor, which the key to continue at follows.
const CURRENT: u8 = 0;
const HISTORY: u8 = 1;

/// A page of the files that use the selected chunks, and the cursor of the next page. A converted file uses the chunks
/// that store its bytes now.
///
/// # Errors
/// `Invalid` for a selection or a cursor that is not valid; those of the state.
pub fn files_using(
    state: &dyn KvRead,
    selection: &Selection,
    from: Option<&[u8]>,
    more: &mut dyn FnMut() -> bool,
) -> Result<(Vec<FileUse>, Option<Vec<u8>>)> {
    let old_extents = keys::history_of(Family::Extents, &[]).unwrap_or_default();
    let (part, family, from, to) = match from.unwrap_or(&[CURRENT]) {
        [CURRENT, from @ ..] => (CURRENT, Family::Extents, from, None),
        [HISTORY, from @ ..] if from.starts_with(&old_extents) => {
            (HISTORY, Family::History, from, after_prefix(&old_extents))
        }
        _ => return Err(Error::new(Code::Invalid, "invalid cursor in a file search")),
    };
    let mut page = Page {
        ranks: Ranks::of(selection)?,
        resolver: Resolver::new(state)?,
        paths: Paths::new(state),
        files: Vec::new(),
        len: 0,
    };
    let mut next = (part == CURRENT).then(|| [&[HISTORY][..], &old_extents].concat());
    try_scan(state, family, from, to.as_deref(), |key, value| {
        match part {
            CURRENT => page.add_current(key, value)?,
            _ => page.add_old(key, value)?,
        }
        if page.len < PAGE_LEN_MAX && more() {
            return Ok(ControlFlow::Continue(()));
        }
        next = Some([&[part][..], &after(key)].concat());
        Ok(ControlFlow::Break(()))
    })?;
    Ok((page.files, next))
}

/// A selection, prepared for lookups.
enum Ranks<'a> {
    Chunks(HashMap<(PoolId, ChunkId), u8>),
    Groups(&'a [(PoolId, Vec<u8>)]),
}

impl<'a> Ranks<'a> {
    fn of(selection: &'a Selection) -> Result<Ranks<'a>> {
        let invalid = |text: String| Err(Error::new(Code::Invalid, text));
        match selection {
            Selection::Chunks(chunks) if chunks.len() > SELECTION_LEN_MAX => invalid(format!(
                "a file search takes at most {SELECTION_LEN_MAX} chunks, not {}",
                chunks.len()
            )),
            Selection::Chunks(chunks) => {
                let ranks = chunks.iter().map(|&(pool, id, rank)| ((pool, id), rank));
                Ok(Ranks::Chunks(ranks.collect()))
            }
            Selection::Groups(pools) => {
                let is_valid = |ranks: &[u8]| ranks.is_empty() || ranks.len().is_power_of_two();
                match pools.iter().find(|(_, ranks)| !is_valid(ranks)) {
                    Some((pool, ranks)) => invalid(format!(
                        "a file search has {} placement groups for pool {pool}: expected a power of two",
                        ranks.len()
                    )),
                    None => Ok(Ranks::Groups(pools)),
                }
            }
        }
    }

    /// The rank of a chunk, if it is selected.
    fn find(&self, (pool, chunk): (PoolId, ChunkId)) -> Option<u8> {
        match self {
            Ranks::Chunks(ranks) => ranks.get(&(pool, chunk)).copied(),
            Ranks::Groups(pools) => {
                let mut pools = pools.iter();
                let (_, ranks) = pools.find(|(id, ranks)| *id == pool && !ranks.is_empty())?;
                let pg = pg_of(chunk, ranks.len() as u32);
                Some(ranks[pg.0 as usize]).filter(|rank| *rank > 0)
            }
        }
    }
}

struct Page<'a> {
    ranks: Ranks<'a>,
    resolver: Resolver<'a>,
    paths: Paths<'a>,
    files: Vec<FileUse>,
    len: usize,
}

impl<'a> Page<'a> {
    fn add_current(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let (inode, _) = keys::parse_extent(key)?;
        let extent = ExtentRecord::from_bytes(value)?;
        self.add(inode, &extent, |paths| paths.of(inode).map(Some))
    }

    fn add_old(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let (_, key, until) = keys::parse_history(key)?;
        let (inode, _) = keys::parse_extent(key)?;
        let old = HistoryRecord::from_bytes(value)?;
        let Some(extent) = &old.value else {
            return Ok(());
        };
        self.add(inode, &ExtentRecord::from_bytes(extent)?, |paths| {
            let path = paths.of_old(inode, &old, until)?;
            Ok(path.map(|path| (Kept::Snapshot, path)))
        })
    }

    fn add(
        &mut self,
        inode: InodeId,
        extent: &ExtentRecord,
        name: impl FnOnce(&mut Paths<'a>) -> Result<Option<(Kept, Vec<u8>)>>,
    ) -> Result<()> {
        let ExtentSource::Chunk { pool, chunk, .. } = extent.source else {
            return Ok(());
        };
        let chunk = self.resolver.stored((pool, chunk))?;
        let Some(rank) = self.ranks.find(chunk) else {
            return Ok(());
        };
        if let Some(last) = self.files.last_mut()
            && last.inode == inode
            && last.rank >= rank
        {
            last.bytes = last.bytes.saturating_add(extent.len);
            return Ok(());
        }
        let Some((kept, path)) = name(&mut self.paths)? else {
            return Ok(());
        };
        self.len += ENTRY_LEN + path.len();
        let file = FileUse {
            inode,
            path,
            kept,
            rank,
            bytes: extent.len,
            chunk,
        };
        let new = match self.files.last_mut() {
            Some(last) => last.absorb(file),
            None => Some(file),
        };
        self.files.extend(new);
        Ok(())
    }
}
