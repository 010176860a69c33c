//! Transfers the data of new files, and the changed ranges of others.

use super::{Entry, Replay, temporary_name};
use crate::client::files::publish::PublishOptions;
use crate::client::namespace::dir::Content;
use crate::file::progress::Progress;
use crate::file::source::BoxedSource;
use crate::file::{Piece, Reader, SequentialReader, Source};
use crate::meta::expect_reply;
use crate::tree::Throttled;
use crate::tree::preserve::{Metadata, Options, initial};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{FileOffset, InodeId};
use quarry_common::limits::CHUNK_LEN_MAX;
use quarry_common::task;
use quarry_common::wire::meta::{self, Attr, NewExtent, Op, Read, ReadReply, RenameMode, SetAttr};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;

/// The limits on the ranges of one file that are requested ahead, and on their bytes.
const RANGES_AHEAD: usize = 256;
const AHEAD_LEN: u64 = 4 << 20;

/// The most holes in one commit.
const HOLES_MAX: usize = 16;

/// Ranges of a source file as one stream. The gaps between them are runs of zeros, which the writer skips.
struct Ranges<'a> {
    replay: &'a Replay,
    inode: InodeId,
    waiting: VecDeque<Range<u64>>,
    requested: VecDeque<(Range<u64>, AbortOnDropHandle<Result<Started>>)>,
    current: Option<Started>,
    /// The part of the current range that has not been returned.
    rest: Range<u64>,
}

/// A reader, and its first piece if that has been read ahead.
type Started = (Option<Piece>, SequentialReader);

impl Ranges<'_> {
    fn request_more(&mut self) -> Result<()> {
        while self.requested.len() < RANGES_AHEAD
            && self
                .requested
                .iter()
                .map(|(range, _)| range.end - range.start)
                .sum::<u64>()
                < AHEAD_LEN
            && let Some(range) = self.waiting.pop_front()
        {
            let reader = self.replay.reader(self.inode)?.for_one_range();
            let mut reader = SequentialReader::new(Arc::new(reader), range.clone());
            let started = task::spawn(async move { Ok((reader.next().await?, reader)) });
            self.requested
                .push_back((range, AbortOnDropHandle::new(started)));
        }
        Ok(())
    }
}

impl Source for Ranges<'_> {
    async fn next(&mut self) -> Result<Option<Piece>> {
        if let Some((first, reader)) = self.current.as_mut().filter(|_| !self.rest.is_empty()) {
            let piece = match first.take() {
                Some(piece) => piece,
                None => reader.next().await?.ok_or_else(too_short)?,
            };
            self.rest.start += match &piece {
                Piece::Data(bytes) => {
                    Progress::add(&self.replay.transfer.progress().bytes, bytes.len() as u64);
                    bytes.len() as u64
                }
                Piece::Zeros(len) => *len,
            };
            return Ok(Some(piece));
        }
        self.request_more()?;
        let Some((range, started)) = self.requested.pop_front() else {
            return Ok(None);
        };
        self.current = Some(
            started
                .await
                .map_err(|error| Error::bug("a read-ahead task failed").with_source(error))??,
        );
        let gap = range.start - self.rest.end;
        self.rest = range;
        Ok(Some(Piece::Zeros(gap)))
    }
}

fn too_short() -> Error {
    Error::new(Code::Io, "the source ends before its size")
}

impl Replay {
    fn reader(&self, inode: InodeId) -> Result<Reader> {
        Reader::new(
            self.source.client.clone(),
            inode,
            format!("inode {inode} of the source"),
        )
    }

    fn ranges(&self, inode: InodeId, waiting: VecDeque<Range<u64>>) -> Ranges<'_> {
        Ranges {
            replay: self,
            inode,
            waiting,
            requested: VecDeque::new(),
            current: None,
            rest: 0..0,
        }
    }

    /// The name under which a file is assembled, unless it is published in one step.
    pub(super) fn partial_name(&self, entry: &Entry) -> Option<Vec<u8>> {
        let takes_steps = entry.attr.stored > CHUNK_LEN_MAX.into() || self.is_rollback();
        takes_steps.then(|| temporary_name("partial", self.since, entry.attr.inode, &entry.name))
    }

    /// Creates a regular file, which replaces any other file of its name.
    pub(super) async fn copy_contents(&self, entry: &Entry) -> Result<Attr> {
        let Entry {
            attr, parent, name, ..
        } = entry;
        let client = self.writer.owned_by(attr.uid, attr.gid);
        let _turn = self.long_files.admit(attr.stored).await;
        if let Some(partial) = self.partial_name(entry) {
            // The size of a partial file is the progress of an earlier attempt.
            let copy = client.create_in(*parent, &partial, 0o600, false).await?;
            self.copy_ranges(
                attr.inode,
                copy.inode,
                std::iter::once(copy.size..attr.size).collect(),
            )
            .await?;
            client
                .rename_in((*parent, &partial), (*parent, name), RenameMode::Replace)
                .await?;
            return client.stat_inode(copy.inode).await;
        }
        let extents = match &entry.content {
            Some(Content::Extents(window)) => Some(window.clone()),
            _ => None,
        };
        let reader = SequentialReader::new(
            Arc::new(self.reader(attr.inode)?.with_extents(extents)),
            0..attr.size,
        );
        let whole = Ranges {
            current: Some((None, reader)),
            rest: 0..attr.size,
            ..self.ranges(attr.inode, VecDeque::new())
        };
        // A new directory is private until its entries have their attributes.
        let group = (!entry.may_exist && *parent != self.writer.dir).then_some(attr.gid);
        let (mode, _) = initial(&Metadata::new(attr, Vec::new()), group, Options::new(true));
        let options = PublishOptions {
            mode: mode.into(),
            mtime: Some(attr.mtime),
            ..PublishOptions::default()
        };
        client
            .publish_at(
                *parent,
                name,
                Throttled::new(whole, &self.transfer),
                &options,
            )
            .await
    }

    /// Applies the changes of a file since the base to the target's inode `to`.
    pub(super) async fn patch(&self, file: &Attr, to: InodeId) -> Result<Attr> {
        let source = &self.source.client;
        let client = &self.writer.client;
        Progress::add(&self.transfer.progress().files, 1);
        let _slots = self.admit(file).await?;
        let mut offset = FileOffset(0);
        while offset.0 < file.size {
            let read = Read::ChangedRanges {
                view: source.view(),
                other: self.since,
                inode: file.inode,
                offset,
            };
            let page = expect_reply!(source.read(read).await?, ReadReply::ChangedRanges(page) => page, "changed ranges")?;
            self.punch(to, &page.holes).await?;
            let _turn = self
                .long_files
                .admit(page.data.iter().map(|range| range.end - range.start).sum())
                .await;
            self.copy_ranges(file.inode, to, page.data.into()).await?;
            offset.0 = page.end;
        }
        client
            .set_attr_inode(
                to,
                SetAttr {
                    size: Some(file.size),
                    ..SetAttr::default()
                },
            )
            .await
    }

    async fn punch(&self, inode: InodeId, holes: &[Range<u64>]) -> Result<()> {
        let punch = |hole: &Range<u64>| NewExtent {
            offset: FileOffset(hole.start),
            len: hole.end - hole.start,
            source: meta::Source::Punch,
        };
        for some in holes.chunks(HOLES_MAX) {
            let op = Op::CommitExtents {
                inode,
                extents: some.iter().map(punch).collect(),
                receipts: Vec::new(),
                size: None,
                mtime: None,
            };
            self.writer.client.mutate(op).await?;
        }
        Ok(())
    }

    async fn copy_ranges(
        &self,
        from: InodeId,
        to: InodeId,
        ranges: VecDeque<Range<u64>>,
    ) -> Result<()> {
        if !self.is_rollback() && !ranges.is_empty() {
            let pieces = Throttled::new(self.ranges(from, ranges), &self.transfer);
            return self
                .writer
                .client
                .write_pieces(to, 0, BoxedSource::new(pieces))
                .await
                .map(drop);
        }
        let client = self.writer.client.with_view_of(&self.source.client);
        for Range { mut start, end } in ranges {
            while start < end {
                match client
                    .copy_range((from, start), (to, start), end - start)
                    .await?
                {
                    0 => return Err(too_short()),
                    len => start += len,
                }
            }
        }
        Ok(())
    }
}
