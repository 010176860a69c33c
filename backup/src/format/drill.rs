//! The record that a restore drill leaves in a repository.
//!
//! It is never encrypted, so that it can be read without the password. It holds no names, and only warnings depend on it.

use super::ids::BackupId;
use super::keys::Keys;
use super::record;
use quarry_common::error::Result;
use quarry_common::ids::{ClusterId, InodeId};
use quarry_common::time::Nanos;
use serde::{Deserialize, Serialize};

/// The version of the record.
const VERSION: u8 = 1;

/// The outcome of the last completed drill of one directory's backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillRecord {
    /// The backup that was restored.
    pub backup: BackupId,
    /// When the drill ended.
    pub ended: Nanos,
    /// The number of paths that could not be restored or differed from the snapshot.
    pub wrong: u64,
}

impl DrillRecord {
    /// The name of a directory's record, without its folder.
    pub fn name(cluster: ClusterId, directory: InodeId) -> String {
        let key = [&cluster.0[..], &directory.0.to_le_bytes()].concat();
        blake3::hash(&key).to_hex().to_string()
    }

    /// Encodes the record.
    ///
    /// # Errors
    /// As [`record::write`].
    pub fn write(&self) -> Result<Vec<u8>> {
        record::write(&Keys::none(), "drill", VERSION, self)
    }

    /// Decodes a record.
    ///
    /// # Errors
    /// As [`record::read`].
    pub fn read(bytes: &[u8]) -> Result<DrillRecord> {
        record::read(&Keys::none(), "drill", VERSION, bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_pinned() {
        let drill = DrillRecord {
            backup: BackupId::parse("20261219-012033-3f9a2c1b").unwrap(),
            ended: Nanos(3),
            wrong: 2,
        };
        let bytes = drill.write().unwrap();
        let encoded = record::unpack(&Keys::none(), "drill", &bytes).unwrap();
        assert_eq!(encoded, b"\x01\x1820261219-012033-3f9a2c1b\x06\x02");
        assert_eq!(DrillRecord::read(&bytes), Ok(drill));
    }
}
