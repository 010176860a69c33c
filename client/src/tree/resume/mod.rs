//! Resumes the transfer of a large file after an interruption.
//!
//! A transfer keeps the data so far in a *part*, with the identity of its source and a checksum. Parts are only an
//! optimization: a transfer that cannot create, find or verify one starts from the beginning.

mod cluster_part;
pub(crate) mod local_part;
mod prefix;
mod upload;

pub(super) use upload::ResumableUpload;

use crate::client::Client;
use prefix::hash;
use quarry_common::ids::{InodeId, Version};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

/// The most data of one file that is transferred again. A file of up to this length needs no part.
pub(crate) const REPEATED_LEN_MAX: u64 = 128 << 20;

/// Identifies one version of a source file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SourceId(u64);

impl SourceId {
    /// Includes the change time, which a program cannot restore. Device and inode numbers may not survive a remount.
    pub(super) fn local(meta: &Metadata) -> SourceId {
        let len = meta.len().cast_signed();
        let fields = [
            len,
            meta.mtime(),
            meta.mtime_nsec(),
            meta.ctime(),
            meta.ctime_nsec(),
        ];
        SourceId(hash(fields.map(i64::to_le_bytes).as_flattened()))
    }

    /// Identifies a file in the view of `client`.
    pub(super) fn remote(client: &Client, inode: InodeId, data_version: Version) -> SourceId {
        let snapshot = super::transfer::source_of(client.view(), inode).0;
        let cluster = hash(client.file().cluster.to_string().as_bytes());
        let fields = [
            cluster,
            snapshot.map_or(0, |at| at.0),
            inode.0,
            data_version.0,
        ];
        SourceId(hash(&encode(&fields)))
    }
}

/// Names the part that a user keeps for the file `name`.
fn part_number(uid: u32, name: &[u8]) -> u64 {
    hash(&[&uid.to_le_bytes(), name].concat())
}

fn encode(numbers: &[u64]) -> Vec<u8> {
    numbers
        .iter()
        .flat_map(|number| number.to_le_bytes())
        .collect()
}

/// Ignores an incomplete number at the end.
fn decode(bytes: &[u8]) -> Vec<u64> {
    bytes
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(u64::from_le_bytes)
        .collect()
}
