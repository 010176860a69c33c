//! Describes how a byte stream (a file, the entries of a directory, or a list of spans) is stored: inline, or as a
//! sequence of blobs and holes.

use super::ids::BlobId;
use serde::{Deserialize, Serialize};

/// The version of a [`Span`] in a list.
pub const SPAN_VERSION: u8 = 1;

/// The limit on contents that are stored inline.
pub const INLINE_LEN_MAX: usize = quarry_common::limits::INLINE_LEN_MAX;

/// More parts than this become a list, which is stored as blobs itself.
pub const SPANS_MAX: usize = 256;

/// One part of a byte stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Span {
    /// All bytes of a blob.
    Blob {
        /// The blob's id.
        id: BlobId,
        /// The blob's length.
        len: u32,
    },
    /// A hole of this many bytes.
    Hole(u64),
}

impl Span {
    /// The number of bytes that the span covers.
    pub fn byte_len(&self) -> u64 {
        match self {
            Span::Blob { len, .. } => u64::from(*len),
            Span::Hole(len) => *len,
        }
    }

    /// The blob's id, unless this is a hole.
    pub fn blob(&self) -> Option<BlobId> {
        match self {
            Span::Blob { id, .. } => Some(*id),
            Span::Hole(_) => None,
        }
    }
}

/// The stored form of a byte stream.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Contents {
    /// The stream's bytes, stored inline.
    Inline(Vec<u8>),
    /// If `depth` is 0, the data. Otherwise these spans hold a list of spans (each a version byte and a [`Span`]) of
    /// depth `depth - 1`.
    Spans {
        /// The levels of indirection above the data.
        depth: u8,
        /// The spans, in order.
        spans: Vec<Span>,
    },
}
