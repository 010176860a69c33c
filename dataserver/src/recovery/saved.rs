//! The file `incarnation` in a data directory: the latest restore that the dataserver has followed.
//!
//! It keeps a restarted dataserver away from former metaservers, and tells a later restore which numbers are taken. It
//! holds a record with a version byte, followed by the record's little-endian CRC-32.

use quarry_common::checksum::Crc;
use quarry_common::wire::meta::recovery::Incarnation;
use quarry_common::{codec, durable};
use std::path::Path;
use std::{fs, io};

const FILE: &str = "incarnation";
const VERSION: u8 = 1;

/// The incarnation that the disk at `root` has saved. A damaged file counts as missing, and is written again.
pub(crate) fn read(root: &Path) -> Option<Incarnation> {
    let bytes = fs::read(root.join(FILE)).ok()?;
    let (record, crc) = bytes.split_last_chunk()?;
    let (incarnation, _) = codec::decode_record("a saved incarnation", VERSION, record).ok()?;
    (Crc::of(record).0 == u32::from_le_bytes(*crc)).then_some(incarnation)
}

/// Saves an incarnation durably.
pub(super) fn write(root: &Path, incarnation: Incarnation) -> io::Result<()> {
    if read(root) == Some(incarnation) {
        return Ok(());
    }
    let mut bytes = codec::encode_record(VERSION, &incarnation);
    bytes.extend(Crc::of(&bytes).0.to_le_bytes());
    durable::replace(&root.join(FILE), &bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::time::Nanos;

    #[test]
    fn only_an_intact_file_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let incarnation = Incarnation {
            number: 3,
            restored_at: Nanos(77),
        };
        assert_eq!(read(dir.path()), None);
        write(dir.path(), incarnation).unwrap();
        assert_eq!(read(dir.path()), Some(incarnation));
        let mut bytes = fs::read(dir.path().join(FILE)).unwrap();
        bytes[1] ^= 1;
        fs::write(dir.path().join(FILE), bytes).unwrap();
        assert_eq!(read(dir.path()), None);
    }
}
