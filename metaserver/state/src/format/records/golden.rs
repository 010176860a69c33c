//! Golden bytes of every on-disk record. They must never change: a changed record needs a new format version, with its
//! own bytes next to these.

use super::*;
use quarry_common::checksum::Crc;
use std::fmt::Debug;

/// Checks that the record encodes to and decodes from `golden` (hexadecimal, with spaces between fields).
fn pinned<R: Record + PartialEq + Debug>(record: R, golden: &str) {
    let hex: String = record
        .to_bytes()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let golden: String = golden.split_whitespace().collect();
    assert_eq!(hex, golden, "{}", R::WHAT);
    assert_eq!(R::from_bytes(&record.to_bytes()).unwrap(), record);
}

fn inode() -> InodeRecord {
    InodeRecord {
        size: 300,
        stored: 250,
        links: 2,
        device: 3,
        target: b"to".to_vec(),
        flags: Flags::HAS_ATIME,
        parent: InodeId(17),
        name: b"name".to_vec(),
        data_version: Version(0x1_0000_0001),
        extents: 4,
        entries: 5,
        subdirectories: 6,
        past: vec![Version(7), Version(8)],
        policy: 9,
        project: 10,
        retain_until: Nanos(-1),
        trims: vec![Trim {
            from: FileOffset(11),
            at: Version(12),
        }],
        holes_at: Version(13),
        orphaned_at: Some(Version(14)),
        xattr_names_len: 15,
        linked_at: Version(17),
        removed_names: 18,
        undelete: Some(19),
        ..InodeRecord::new(
            FileKind::Symlink,
            0o644,
            Uid(1000),
            Gid(7),
            Version(16),
            Nanos(1),
        )
    }
}

#[test]
fn the_inode_format_is_pinned() {
    pinned(inode(), INODE);
}

#[test]
fn other_record_formats_are_pinned() {
    let version = Version(0x1_0000_0001);
    pinned(
        DentryRecord {
            inode: InodeId(17),
            kind: FileKind::Directory,
            modified_at: version,
            filed: vec![0x12, 0x34],
        },
        "01 11 01 fd0100000001000000 1234",
    );
    pinned(NameRecord { linked_at: version }, "02 fd0100000001000000");
    let chunk = ExtentSource::Chunk {
        pool: PoolId(1),
        chunk: ChunkId(2),
        offset: ChunkOffset(3),
    };
    pinned(
        ExtentRecord {
            len: 300,
            source: chunk,
            modified_at: version,
        },
        "01 fb2c01 00 01 02 03 fd0100000001000000",
    );
    let inline = ExtentSource::Inline(b"ab".to_vec());
    pinned(
        ExtentRecord {
            len: 2,
            source: inline,
            modified_at: version,
        },
        "01 02 01 02 6162 fd0100000001000000",
    );
    pinned(
        XattrRecord {
            value: b"ab".to_vec(),
            modified_at: version,
        },
        "01 02 6162 fd0100000001000000",
    );
    pinned(
        AtimeRecord {
            atime: Nanos(-1),
            set_at: Nanos(2),
        },
        "01 01 04",
    );
    pinned(
        ChunkRecord {
            references: 1,
            len: 300,
            crc: Crc(0x0102_0304),
            referenced: 2,
            storage: Storage::Replicas,
        },
        "01 01 fb2c01 fc04030201 02",
    );
    pinned(
        UsageRecord {
            bytes: 1,
            files: 2,
            directories: 3,
            removed: 4,
        },
        "02 01 02 03 04",
    );
    pinned(NumberRecord(300), "01 fb2c01");
    pinned(OrphanRecord, "01");
}

/// Version; kind, mode, uid, gid; size, stored, links; mtime, ctime, btime; device; target; flags;
/// parent, name; created, modified, data version; extents, entries, subdirectories; past; policy,
/// project, retain until; trims; holes at; orphaned at; length of attribute names; linked at;
/// removed names; undelete.
const INODE: &str = "02 \
    02 fba401 fbe803 07 \
    fb2c01 fa 02 \
    02 02 02 \
    03 02 746f 10 \
    11 04 6e616d65 \
    10 10 fd0100000001000000 \
    04 05 06 02 07 08 \
    09 0a 01 \
    01 0b 0c 0d 01 0e 0f 11 12 01 13";

#[test]
fn fields_of_a_newer_program_are_kept_where_inodes_are_written_again() {
    let mut bytes = inode().to_bytes();
    bytes.extend_from_slice(b"newer");
    let mut record = InodeRecord::from_bytes(&bytes).unwrap();
    assert_eq!(record.unknown, b"newer");
    record.mode = 0o600;
    assert!(record.to_bytes().ends_with(b"newer"));
}

#[test]
fn fields_of_a_newer_program_are_refused_where_they_would_be_lost() {
    let mut bytes = NumberRecord(1).to_bytes();
    bytes.push(7);
    assert_eq!(
        NumberRecord::from_bytes(&bytes).unwrap_err().code,
        Code::TooNew
    );
}

#[test]
fn any_bytes_are_read_or_refused_without_a_panic() {
    let whole = inode().to_bytes();
    for len in 0..whole.len() {
        assert!(
            InodeRecord::from_bytes(&whole[..len]).is_err(),
            "{len} bytes of an inode were read"
        );
    }
    for at in 0..whole.len() {
        let mut bytes = whole.clone();
        bytes[at] ^= 0xff;
        // Read as something else, or refused.
        let _either = InodeRecord::from_bytes(&bytes);
    }
}

#[test]
fn the_storage_of_a_converted_chunk_follows_its_fields() {
    let stored_as = |storage| ChunkRecord {
        references: 1,
        len: 2,
        crc: Crc(3),
        referenced: 4,
        storage,
    };
    let forwarded = Storage::Forwarded {
        pool: PoolId(5),
        chunk: ChunkId(6),
    };
    let fragments = Storage::Fragments {
        len: 5,
        crcs: vec![Crc(6), Crc(7)],
    };
    pinned(stored_as(forwarded), "01 01 02 03 04 01 05 06");
    pinned(stored_as(fragments), "01 01 02 03 04 02 05 02 06 07");
    pinned(stored_as(Storage::Restored), "01 01 02 03 04 03");
    for unknown in [&[0][..], &[4], &[3, 0], &[1, 5]] {
        let read = ChunkRecord::from_bytes(&[&[1, 1, 2, 3, 4][..], unknown].concat());
        assert_eq!(read.unwrap_err().code, Code::TooNew, "{unknown:?}");
    }
}
