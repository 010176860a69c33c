//! Compares the contents of two files without reading their holes.

use super::pairs::Trees;
use super::side::{Node, Side};
use crate::client::namespace::shown;
use crate::file::source::{Piece, Source};
use crate::file::{Reader, SequentialReader};
use crate::tree::{LocalFile, Transfer};
use quarry_common::error::Result;
use quarry_common::wire::meta::FileKind;
use std::sync::Arc;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Files above this size are long: each one has its own read-ahead.
const LONG_FILE_LEN: u64 = 8 << 20;

/// Long files in progress at a time.
const LONG_FILES_MAX: usize = 4;

/// Limits the number of long files in progress.
pub struct LongFiles {
    len: u64,
    slots: Semaphore,
}

impl LongFiles {
    /// Under a rate limit, files that take a noticeable time go one after the other. They then finish early, and an
    /// interruption loses only one of them.
    pub fn new(bytes_per_second: Option<u64>) -> LongFiles {
        let (len, slots) = match bytes_per_second {
            Some(rate) => (LONG_FILE_LEN.min(rate / 32), 1),
            None => (LONG_FILE_LEN, LONG_FILES_MAX),
        };
        let slots = Semaphore::new(slots);
        LongFiles { len, slots }
    }

    /// Waits until a file of `len` bytes may start. Keep the permit until it is done.
    pub async fn admit(&self, len: u64) -> Option<SemaphorePermit<'_>> {
        if len > self.len { self.slots.acquire().await.ok() } else { None }
    }
}

/// Returns whether two entries of the same kind have the same data, link target or device number. Data read from the
/// cluster counts toward the rate limit of `transfer`.
pub async fn are_equal(
    trees: &Trees,
    source: &Node,
    target: &Node,
    transfer: Option<&Transfer>,
) -> Result<bool> {
    match source.attr.kind {
        FileKind::File => {
            let (one, other) = tokio::try_join!(
                Stream::open(&trees.source, source, transfer),
                Stream::open(&trees.target, target, transfer),
            )?;
            same_bytes(one, other).await
        }
        FileKind::Symlink => {
            let (one, other) = tokio::try_join!(
                trees.source.read_link(source),
                trees.target.read_link(target)
            )?;
            Ok(one == other)
        }
        FileKind::CharDevice | FileKind::BlockDevice => {
            Ok(source.attr.device == target.attr.device)
        }
        FileKind::Directory | FileKind::Fifo | FileKind::Socket => Ok(true),
    }
}

enum Stream<'a> {
    Local(Box<LocalFile>),
    Cluster(SequentialReader, Option<&'a Transfer>),
}

impl<'a> Stream<'a> {
    async fn open(side: &Side, node: &Node, transfer: Option<&'a Transfer>) -> Result<Stream<'a>> {
        let Side::Cluster(client) = side else {
            let opened = LocalFile::open(node.place.local(), false, None).await?;
            return Ok(Stream::Local(Box::new(opened.file)));
        };
        let name = shown(&node.place.path).into_owned();
        let reader = Arc::new(Reader::new(client.clone(), node.attr.inode, name)?);
        let size = reader.size().await?;
        Ok(Stream::Cluster(
            SequentialReader::new(reader, 0..size),
            transfer,
        ))
    }
}

impl Source for Stream<'_> {
    async fn next(&mut self) -> Result<Option<Piece>> {
        match self {
            Stream::Local(file) => Source::next(&mut &mut **file).await,
            Stream::Cluster(reader, transfer) => {
                let piece = reader.next().await?;
                if let (Some(Piece::Data(bytes)), Some(transfer)) = (&piece, transfer) {
                    transfer.throttle(bytes.len() as u64).await;
                }
                Ok(piece)
            }
        }
    }
}

async fn same_bytes(mut one: impl Source, mut other: impl Source) -> Result<bool> {
    let mut left = Piece::Zeros(0);
    let mut right = Piece::Zeros(0);
    loop {
        let has_more = (
            refill(&mut left, &mut one).await?,
            refill(&mut right, &mut other).await?,
        );
        if has_more != (true, true) {
            return Ok(has_more == (false, false));
        }
        let common = len(&left).min(len(&right));
        let same = match (take(&mut left, common), take(&mut right, common)) {
            (Piece::Zeros(_), Piece::Zeros(_)) => true,
            (Piece::Data(one), Piece::Data(other)) => one == other,
            (Piece::Data(bytes), Piece::Zeros(_)) | (Piece::Zeros(_), Piece::Data(bytes)) => {
                bytes.iter().all(|byte| *byte == 0)
            }
        };
        if !same {
            return Ok(false);
        }
    }
}

/// Replaces an empty piece with the next one. Returns false at the end of the file.
async fn refill(piece: &mut Piece, source: &mut impl Source) -> Result<bool> {
    while len(piece) == 0 {
        match source.next().await? {
            Some(next) => *piece = next,
            None => return Ok(false),
        }
    }
    Ok(true)
}

fn len(piece: &Piece) -> u64 {
    match piece {
        Piece::Data(bytes) => bytes.len() as u64,
        Piece::Zeros(len) => *len,
    }
}

/// Splits off the first `count` bytes.
fn take(piece: &mut Piece, count: u64) -> Piece {
    match piece {
        Piece::Data(bytes) => Piece::Data(bytes.split_to(count as usize)),
        Piece::Zeros(len) => {
            *len -= count;
            Piece::Zeros(count)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Pieces(std::vec::IntoIter<Piece>);

    impl Source for Pieces {
        async fn next(&mut self) -> Result<Option<Piece>> {
            Ok(self.0.next())
        }
    }

    #[tokio::test]
    async fn contents_are_compared_however_they_are_cut() {
        let data = |text: &'static str| Piece::Data(text.into());
        let huge = 1 << 60;
        for (one, other, expected) in [
            (vec![], vec![Piece::Zeros(0)], true),
            (
                vec![data("ab"), data("c")],
                vec![data("a"), data("bc")],
                true,
            ),
            (vec![data("abc")], vec![data("abd")], false),
            (vec![data("ab")], vec![data("abc")], false),
            (vec![data("a\0\0")], vec![data("a"), Piece::Zeros(2)], true),
            (vec![data("a\0b")], vec![data("a"), Piece::Zeros(2)], false),
            (
                vec![Piece::Zeros(huge), data("x")],
                vec![Piece::Zeros(huge - 1), data("\0x")],
                true,
            ),
            (
                vec![Piece::Zeros(huge)],
                vec![Piece::Zeros(huge + 1)],
                false,
            ),
        ] {
            let pieces = |all: &Vec<Piece>| Pieces(all.clone().into_iter());
            assert_eq!(
                same_bytes(pieces(&one), pieces(&other)).await,
                Ok(expected),
                "{one:?}"
            );
            assert_eq!(
                same_bytes(pieces(&other), pieces(&one)).await,
                Ok(expected),
                "{one:?}"
            );
        }
    }
}
