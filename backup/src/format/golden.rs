//! Golden bytes that every future version must read. The vectors for keys, encrypted records and packs were produced by
//! an independent program written from docs/internals/formats.md.

use super::configuration::Configuration;
use super::contents::{Contents, SPAN_VERSION, Span};
use super::entry::{Below, ENTRY_VERSION, Entry, Node};
use super::ids::{BackupId, BlobId, PackId, from_hex, to_hex};
use super::keys::Keys;
use super::manifest::{MANIFEST_VERSION, Manifest, Snapshot, Unread};
use super::running::{GARBAGE_VERSION, Garbage, RUNNING_VERSION, Running, Task};
use super::{pack, record};
use crate::repository::catalogue::Indexed;
use quarry_common::codec;
use quarry_common::ids::{ClusterId, Gid, InodeId, Uid, Version};
use quarry_common::time::Nanos;
use serde::Serialize;
use serde::de::DeserializeOwned;

const SALT: &str = "000102030405060708090a0b0c0d0e0f";

/// Checks that `value` is written as `golden`, and that `golden` is read as `value`.
fn check<T: Serialize + DeserializeOwned>(version: u8, value: &T, golden: &[&str]) {
    let bytes = codec::encode_record(version, value);
    assert_eq!(to_hex(&bytes), golden.concat());
    let read: T = record::decode(version, &bytes).unwrap();
    assert_eq!(codec::encode(&read), codec::encode(value));
}

fn entry(node: Node) -> Entry {
    Entry {
        name: b"a".to_vec(),
        inode: InodeId(16),
        several_names: true,
        modified_at: Version(5),
        mode: 0o644,
        uid: Uid(1),
        gid: Gid(2),
        mtime: Nanos(-1),
        xattrs: vec![(b"n".to_vec(), b"v".to_vec())],
        node,
    }
}

/// Name, inode, several names, version, mode, owner, group, time, one attribute.
const HEAD: &str = "0161 10 01 05 fba401 01 02 01 01 016e 0176";

#[test]
fn entries() {
    let head = HEAD.replace(' ', "");
    let id = "0a".repeat(32);
    let file = Node::File {
        len: 3,
        data_version: Version(4),
        contents: Contents::Inline(b"xyz".to_vec()),
    };
    check(
        ENTRY_VERSION,
        &entry(file),
        &["01", &head, "00", "03", "04", "00", "0378797a"],
    );
    let blob = Span::Blob {
        id: BlobId([10; 32]),
        len: 7,
    };
    let directory = Node::Directory {
        contents: Contents::Spans {
            depth: 1,
            spans: vec![blob, Span::Hole(64)],
        },
        below: Below {
            files: 1,
            directories: 2,
            bytes: 3,
            several_names: true,
        },
    };
    let golden = [
        "01", &head, "01", "01", "01", "02", "00", &id, "07", "01", "40", "01020301",
    ];
    check(ENTRY_VERSION, &entry(directory), &golden);
    check(
        ENTRY_VERSION,
        &entry(Node::Symlink(b"t".to_vec())),
        &["01", &head, "02", "0174"],
    );
    check(ENTRY_VERSION, &entry(Node::Fifo), &["01", &head, "03"]);
    check(ENTRY_VERSION, &entry(Node::Socket), &["01", &head, "04"]);
    check(
        ENTRY_VERSION,
        &entry(Node::CharDevice(8)),
        &["01", &head, "05", "08"],
    );
    check(
        ENTRY_VERSION,
        &entry(Node::BlockDevice(8)),
        &["01", &head, "06", "08"],
    );
    check(SPAN_VERSION, &blob, &["01", "00", &id, "07"]);
}

#[test]
fn records() {
    let manifest = Manifest {
        cluster: ClusterId([1; 16]),
        path: b"/d".to_vec(),
        snapshot: Snapshot {
            at: Version(9),
            name: b"s".to_vec(),
        },
        begun: Nanos(1),
        ended: Nanos(2),
        root: entry(Node::Fifo),
        added: 6,
        unread: vec![Unread {
            path: b"x".to_vec(),
            why: "y".into(),
        }],
        has_all_xattrs: true,
    };
    let head = HEAD.replace(' ', "");
    let cluster = "01".repeat(16);
    let golden = [
        "02", &cluster, "022f64", "09", "0173", "02", "04", &head, "03", "06", "01", "0178",
        "0179", "01",
    ];
    check(MANIFEST_VERSION, &manifest, &golden);

    let running = Running {
        task: Task::Prune,
        since: Some(Nanos(1)),
        read: vec!["a".into()],
        process: "p".into(),
    };
    check(
        RUNNING_VERSION,
        &running,
        &["01", "01", "0102", "010161", "0170"],
    );
    let text = "20251219-012033-3f9a2c1b";
    let garbage = Garbage {
        backups: BackupId::parse(text).into_iter().collect(),
        packs: vec![PackId([2; 32])],
    };
    let golden = [
        "01",
        "01",
        "18",
        &to_hex(text.as_bytes()),
        "01",
        &"02".repeat(32),
    ];
    check(GARBAGE_VERSION, &garbage, &golden);
    let indexed = Indexed {
        id: PackId([2; 32]),
        len: 300,
        slots: vec![pack::Slot {
            id: BlobId([3; 32]),
            len: 4,
            stored_len: 5,
        }],
    };
    let golden = [
        "01",
        &"02".repeat(32),
        "fb2c01",
        "01",
        &"03".repeat(32),
        "0405",
    ];
    check(1, &indexed, &golden);
}

#[test]
fn keys_and_what_they_seal() {
    let keys = Keys::of(&[7; 32]);
    let name = "7628f734947fb966a241ff0b7bc471e0eabbb110c9c9075174b04efc4d1a189c";
    assert_eq!(keys.name(b"text").to_string(), name);
    let chunking_key = "3837b055a6748ca27364ec8d7b4c0bd1cd8ef4f63a92e0490e663c47de665ab1";
    assert_eq!(to_hex(&keys.chunking_key()), chunking_key);
    let sealed = format!("{SALT}c8aa3aa105714855ebdb0346b57077f296ba66c0");
    let opened = keys.open("purpose", &from_hex(&sealed).unwrap());
    assert_eq!(opened.unwrap(), b"text");
    let sealed =
        format!("{SALT}947a6d28e207d49afd6ec0061001f2a0dc34204d6ab4be8c8a42df3467034e336685");
    let sealed = from_hex(&sealed).unwrap();
    let text: String = record::read(&keys, "purpose", 1, &sealed).unwrap();
    assert_eq!(text, "abc");
}

#[test]
fn a_configuration() {
    let secret = "d87ba8b6da7ed76f111578190034ef153daf51a7364b5eba11f9cab97927bd80c0ffabcd9dfc4f7b608de97c81d27fbd";
    let text = format!(
        "check = \"1315f342c890310c33149eb043402cebe675cee17e0b474628b7d9ac2903ffeb\"\n\
         format = 1\n\
         id = \"abababababababababababababababab\"\n\
         \n\
         [encryption]\n\
         memory_kib = 64\n\
         passes = 1\n\
         salt = \"09090909090909090909090909090909\"\n\
         secret = \"{SALT}{secret}\"\n"
    );
    let configuration = Configuration::parse(text.as_bytes()).unwrap();
    assert_eq!(configuration.to_text(), text);
    let keys = configuration.unlock(b"open sesame").unwrap();
    assert_eq!(keys.name(b"text"), Keys::of(&[7; 32]).name(b"text"));
}

#[test]
fn a_pack() {
    let packed = from_hex(concat!(
        "5152595041434b01000102030405060708090a0b0c0d0e0f28b52ffd60e8024d00001061610100e32b8005787928b52ffd244841020001029957a9014733dd6b",
        "6e2f6abcbe7b259a6da1aa0b0e184cd7bf1810e5c425f405fbe80313129c5ed72559d3fa4b10dfea8335cb618e74c943d8f010ecb3b23202f777f41e02022eeb",
        "9a6055000000"
    ));
    let packed = bytes::Bytes::from(packed.unwrap());
    let tail = pack::tail_len(packed.len() as u64, &packed).unwrap() as usize;
    let keys = Keys::none();
    let slots = pack::list(&keys, &packed[packed.len() - tail..]).unwrap();
    let mut at = pack::HEAD_LEN as usize;
    let blobs = slots.iter().map(|slot| {
        let begin = at;
        at += slot.stored_len as usize;
        pack::load(&keys, slot, packed.slice(begin..at)).unwrap()
    });
    assert_eq!(blobs.collect::<Vec<_>>(), [&[b'a'; 1_000][..], b"xy"]);
}
