//! Finds the paths of inodes, by walking up from their primary names.

use super::Reader;
use crate::engine::history;
use crate::format::access_mask::AccessMask;
use crate::format::records::InodeRecord;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::ReadReply;
use quarry_common::wire::meta::border::{Border, PartialPath};
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;

/// The limit on paths per reply.
const PATHS_MAX: usize = 256;

/// The limit on their total bytes. A tree can be deep and its names long.
const PATHS_LEN_MAX: usize = 2 << 20;

impl Reader<'_> {
    /// The paths of inodes from a directory on. The caller must be able to list and search each directory on the way, which
    /// includes the inodes themselves if they `are_on_the_way` of paths in other shards.
    pub(super) fn paths(
        &self,
        base: InodeId,
        inodes: &[InodeId],
        are_on_the_way: bool,
    ) -> Result<ReadReply> {
        if inodes.len() > PATHS_MAX {
            let text = format!("too many paths in one request: {}", inodes.len());
            return Err(Error::new(Code::TooBig, text));
        }
        let mut known = BTreeMap::new();
        let mut len = 0;
        let mut paths = Vec::with_capacity(inodes.len());
        for inode in inodes {
            let path = self.path(base, (*inode, are_on_the_way), &mut known);
            len += path.as_ref().map_or(0, |path| path.path.len());
            if len > PATHS_LEN_MAX {
                let text = format!("the paths exceed {PATHS_LEN_MAX} bytes: request fewer");
                return Err(Error::new(Code::TooBig, text));
            }
            paths.push(match path {
                Err(error)
                    if !matches!(
                        error.code,
                        Code::Stale | Code::NotFound | Code::AccessDenied
                    ) =>
                {
                    return Err(error);
                }
                path => path,
            });
        }
        if paths.iter().flatten().any(|path| path.above.is_some()) {
            return Ok(ReadReply::Border(Box::new(Border::Paths(paths))));
        }
        let complete = paths.into_iter().map(|path| path.map(|path| path.path));
        Ok(ReadReply::Paths(complete.collect()))
    }

    fn check_on_the_way(&self, dir: InodeId, record: &InodeRecord) -> Result<()> {
        if self.is_above(dir)? {
            return Ok(());
        }
        self.check(dir, record, AccessMask::LIST)
    }

    /// The path of an inode. `known` are those of directories of inodes that were found before.
    fn path(
        &self,
        base: InodeId,
        (inode, is_on_the_way): (InodeId, bool),
        known: &mut BTreeMap<InodeId, PartialPath>,
    ) -> Result<PartialPath> {
        let top = self.snapshot.as_ref().map(|snapshot| snapshot.dir);
        let outside = || {
            let text =
                format!("inode {inode} has no name, or its primary name is outside this directory");
            Error::new(Code::NotFound, text)
        };
        let mut at = inode;
        let mut record = self.inode(inode)?;
        if is_on_the_way {
            self.check_on_the_way(at, &record)?;
        }
        // From the end on.
        let mut way = Vec::new();
        let mut found = loop {
            if at == base {
                break PartialPath::default();
            }
            if let Some(path) = known.get(&at) {
                break path.clone();
            }
            let parent = record.parent;
            if record.name.is_empty() || parent == at || Some(at) == top {
                return Err(outside());
            }
            way.push((at, record.name));
            let Some(above) = self.local(parent)? else {
                // A hard link can lead out of a snapshot, and then the parent's shard may not know the snapshot.
                if let Some(snapshot) = &self.snapshot
                    && !history::is_held(snapshot.state, (snapshot.dir, snapshot.at), at, &mut 0)?
                {
                    return Err(outside());
                }
                let above = Some(parent);
                let path = Vec::new();
                break PartialPath { above, path };
            };
            self.check_on_the_way(parent, &above)?;
            (at, record) = (parent, above);
        };
        let dir = way.get(1).map(|(inode, _)| *inode);
        for (inode, name) in way.into_iter().rev() {
            if !found.path.is_empty() {
                found.path.push(b'/');
            }
            found.path.extend(name);
            if Some(inode) == dir {
                known.insert(inode, found.clone());
            }
        }
        Ok(found)
    }
}
