//! Compares file contents without reading or expanding holes.

use crate::format::contents::{Contents, Span};
use crate::repository::blobs::Blobs;
use bytes::Bytes;
use quarry_client::{Piece, Source};
use quarry_common::error::Result;

fn len_of(piece: &Piece) -> u64 {
    match piece {
        Piece::Data(bytes) => bytes.len() as u64,
        Piece::Zeros(len) => *len,
    }
}

/// Reads a source in parts of the caller's choosing.
struct Cursor<S> {
    source: S,
    /// The part of the last piece that has not been taken.
    rest: Piece,
}

impl<S: Source> Cursor<S> {
    fn new(source: S) -> Cursor<S> {
        let rest = Piece::Zeros(0);
        Cursor { source, rest }
    }

    /// Takes between 1 and `max` bytes, or `None` at the end.
    async fn take(&mut self, max: u64) -> Result<Option<Piece>> {
        while len_of(&self.rest) == 0 {
            match self.source.next().await? {
                Some(piece) => self.rest = piece,
                None => return Ok(None),
            }
        }
        let len = len_of(&self.rest).min(max);
        Ok(Some(match &mut self.rest {
            Piece::Data(bytes) => Piece::Data(bytes.split_to(len as usize)),
            Piece::Zeros(left) => {
                *left -= len;
                Piece::Zeros(len)
            }
        }))
    }

    /// Whether the next bytes are those of `expected`.
    async fn continues_with(&mut self, mut expected: Piece) -> Result<bool> {
        let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
        while len_of(&expected) > 0 {
            let Some(found) = self.take(len_of(&expected)).await? else {
                return Ok(false);
            };
            let len = len_of(&found);
            let is_same = match (&mut expected, found) {
                (Piece::Data(bytes), Piece::Data(found)) => bytes.split_to(len as usize) == found,
                (Piece::Data(bytes), Piece::Zeros(_)) => is_zero(&bytes.split_to(len as usize)),
                (Piece::Zeros(left), found) => {
                    *left -= len;
                    !matches!(found, Piece::Data(found) if !is_zero(&found))
                }
            };
            if !is_same {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads the next `len` bytes, or fewer at the end.
    async fn read(&mut self, len: usize) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        while bytes.len() < len {
            match self.take((len - bytes.len()) as u64).await? {
                Some(Piece::Data(found)) => bytes.extend_from_slice(&found),
                Some(Piece::Zeros(zeros)) => bytes.resize(bytes.len() + zeros as usize, 0),
                None => break,
            }
        }
        Ok(bytes)
    }
}

/// Reads the first `len` bytes of a source, or all if it is shorter.
pub async fn read_start(source: impl Source, len: usize) -> Result<Vec<u8>> {
    Cursor::new(source).read(len).await
}

/// Returns an offset at or after which two sources differ, or `None` if they are equal.
pub async fn first_difference(mut one: impl Source, other: impl Source) -> Result<Option<u64>> {
    let mut other = Cursor::new(other);
    let mut at = 0;
    while let Some(piece) = one.next().await? {
        let len = len_of(&piece);
        if !other.continues_with(piece).await? {
            return Ok(Some(at));
        }
        at += len;
    }
    Ok(other.take(1).await?.map(|_| at))
}

/// Whether `file` has the backed-up `contents`. Compares hashes, so no file data is read from the repository.
pub async fn has_contents(blobs: &Blobs, contents: &Contents, file: impl Source) -> Result<bool> {
    let mut file = Cursor::new(file);
    if let Contents::Inline(bytes) = contents {
        let expected = Piece::Data(Bytes::copy_from_slice(bytes));
        if !file.continues_with(expected).await? {
            return Ok(false);
        }
    }
    for span in blobs.spans(contents).await? {
        let is_same = match span {
            Span::Hole(len) => file.continues_with(Piece::Zeros(len)).await?,
            Span::Blob { id, len } => {
                let bytes = file.read(len as usize).await?;
                blobs.repository().keys.name(&bytes) == id
            }
        };
        if !is_same {
            return Ok(false);
        }
    }
    Ok(file.take(1).await?.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::Repository;
    use crate::store::memory::Memory;
    use std::sync::Arc;

    /// A length that is too large to be expanded or read.
    const HUGE: u64 = 1 << 60;

    struct Pieces(std::vec::IntoIter<Piece>);

    impl Source for Pieces {
        async fn next(&mut self) -> Result<Option<Piece>> {
            Ok(self.0.next())
        }
    }

    fn data(bytes: &'static [u8]) -> Piece {
        Piece::Data(Bytes::from_static(bytes))
    }

    /// Variants of "ab", a huge hole and "cd", and whether each equals that.
    fn variants() -> Vec<(Vec<Piece>, bool)> {
        let hole = |less: u64| Piece::Zeros(HUGE - less);
        vec![
            (vec![data(b"a"), data(b"b\0"), hole(2), data(b"\0cd")], true),
            (vec![data(b"ab"), hole(0), data(b""), data(b"cd")], true),
            (vec![data(b"ab!"), hole(1), data(b"cd")], false),
            (vec![data(b"ab"), hole(0), data(b"cD")], false),
            (vec![data(b"ab"), hole(0), Piece::Zeros(2)], false),
            (vec![data(b"ab"), hole(0), data(b"c")], false),
            (vec![data(b"ab"), hole(0), data(b"cd\0")], false),
        ]
    }

    #[tokio::test]
    async fn sources_are_compared_however_they_are_cut() {
        let source = |pieces: &[Piece]| Pieces(Vec::from(pieces).into_iter());
        let original = [data(b"ab"), Piece::Zeros(HUGE), data(b"cd")];
        for (variant, is_same) in variants() {
            for (one, other) in [(&original[..], &variant[..]), (&variant[..], &original[..])] {
                let found = first_difference(source(one), source(other)).await.unwrap();
                assert_eq!(found.is_none(), is_same, "{variant:?}");
            }
        }
    }

    #[tokio::test]
    async fn a_file_is_compared_with_a_backup_without_reading_its_blobs() {
        let repository = Repository::init(Arc::new(Memory::empty()), None).await;
        let repository = Arc::new(repository.unwrap());
        let blob = |bytes: &[u8]| Span::Blob {
            id: repository.keys.name(bytes),
            len: bytes.len() as u32,
        };
        let spans = vec![blob(b"ab"), Span::Hole(HUGE), blob(b"cd")];
        let contents = Contents::Spans { depth: 0, spans };
        let blobs = Blobs::new(repository, Arc::default());
        for (variant, is_same) in variants() {
            let found = has_contents(&blobs, &contents, Pieces(variant.clone().into_iter())).await;
            assert_eq!(found.unwrap(), is_same, "{variant:?}");
        }
    }
}
