//! Describes how a byte stream (a file, the entries of a directory, or a list of spans) is stored: inline, or as a
//! sequence of blobs and holes.

use super::ids::BlobId;
use serde::{Deserialize, Serialize};

/// The version of a [`Span`] in a list.
pub const SPAN_VERSION: u8 = 1;

/// Bytes that stand where they are referred to.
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
        /// Its length.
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

    /// The blob, if it is one.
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
    /// These bytes.
    Inline(Vec<u8>),
    /// These parts, if `depth` is 0; else the bytes of these parts are a list of parts (each a version byte and a [`Span`]),
    /// for which `depth - 1` counts.
    Spans {
        /// How many lists are between here and the bytes.
        depth: u8,
        /// In their order.
        spans: Vec<Span>,
    },
}
