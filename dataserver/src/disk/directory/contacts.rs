//! Stores the last known metaserver addresses on the disk.
//!
//! All configured metaservers may have been replaced while the dataserver ran, and it must find
//! their successors after a restart. The file is only a hint: without it, the dataserver uses the
//! configured addresses.

use super::health::io_error;
use crate::disk::format::frame::{self, Kind};
use quarry_common::ids::ServerId;
use quarry_common::{Result, durable};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

/// The file's name in the disk's directory.
const FILE: &str = "metaservers";

pub(in crate::disk) const CONTACTS: Kind = Kind {
    magic: *b"QMsv",
    version: 1,
    name: "metaserver address list",
    body_len_max: 64 << 10,
};

/// Metaserver ids and addresses (`host:port`).
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::disk) struct Contacts {
    pub(in crate::disk) metaservers: Vec<(ServerId, String)>,
}

/// The addresses stored on the disk at `root`. Empty if the file is missing or unreadable.
pub fn read(root: &Path) -> Vec<(ServerId, String)> {
    let file = root.join(FILE);
    let read = match fs::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
        read => read.map_err(|error| io_error("read", &file, error)),
    };
    let contacts = read.and_then(|bytes| frame::decode::<Contacts>(&CONTACTS, &bytes));
    contacts.map_or_else(
        |error| {
            let file = file.display();
            tracing::warn!("{file}: {error}; using the metaservers from the configuration");
            Vec::new()
        },
        |contacts| contacts.metaservers,
    )
}

/// Stores the addresses durably.
///
/// # Errors
/// `Io`.
pub fn write(root: &Path, metaservers: &BTreeMap<ServerId, String>) -> Result<()> {
    let file = root.join(FILE);
    let metaservers = metaservers.iter().map(|(id, at)| (*id, at.clone()));
    let contacts = Contacts {
        metaservers: metaservers.collect(),
    };
    durable::replace(&file, &frame::encode(&CONTACTS, &contacts))
        .map_err(|error| io_error("write", &file, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let contacts = Contacts {
            metaservers: vec![(ServerId(4), "m:1".into())],
        };
        assert_eq!(
            frame::encode(&CONTACTS, &contacts)[..18],
            [
                b'Q', b'M', b's', b'v', 1, 0, 0, 0, 6, 0, 0, 0, // envelope
                1, 4, 3, b'm', b':', b'1'
            ]
        );
    }

    #[test]
    fn addresses_read_back_and_a_damaged_file_reads_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()), []);
        let metaservers = BTreeMap::from([(ServerId(4), "m:1".to_owned())]);
        write(dir.path(), &metaservers).unwrap();
        assert_eq!(read(dir.path()), [(ServerId(4), "m:1".to_owned())]);
        fs::write(dir.path().join(FILE), "damaged").unwrap();
        assert_eq!(read(dir.path()), []);
    }
}
