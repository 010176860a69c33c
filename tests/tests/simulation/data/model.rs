//! The contents that a read may return.
//!
//! Each file has one writer, which leaves it alone after a failed change. Its versions therefore form a sequence, of
//! which only the last can be in doubt.

use bytes::Bytes;
use std::collections::BTreeMap;

#[derive(Clone, Default)]
struct Version {
    /// `None` if the file does not exist.
    contents: Option<Bytes>,
    is_in_place: bool,
}

#[derive(Clone)]
struct History {
    versions: Vec<Version>,
    /// The newest version that was acknowledged or read.
    floor: usize,
}

#[derive(Default)]
pub struct Model {
    files: BTreeMap<String, History>,
    /// The records for the shared log, with the offsets of the acknowledged ones.
    pub records: Vec<(Bytes, Option<u64>)>,
}

impl Model {
    pub fn paths(&self, prefix: &str) -> Vec<String> {
        self.files
            .keys()
            .filter(|path| path.starts_with(prefix))
            .cloned()
            .collect()
    }

    pub fn latest(&self, path: &str) -> Bytes {
        let last = self.files[path].versions.last();
        last.and_then(|last| last.contents.clone())
            .expect("the file exists")
    }

    /// Records that a change may take effect from now on.
    pub fn begin(&mut self, path: &str, contents: Option<Bytes>, is_in_place: bool) {
        let absent = History {
            versions: vec![Version::default()],
            floor: 0,
        };
        let history = self.files.entry(path.to_owned()).or_insert(absent);
        history.versions.push(Version {
            contents,
            is_in_place,
        });
    }

    pub fn acknowledge(&mut self, path: &str) {
        let history = self.files.get_mut(path).expect("the change has begun");
        history.floor = history.versions.len() - 1;
    }

    pub fn floor(&self, path: &str) -> usize {
        self.files[path].floor
    }

    /// Whether a read that began at `floor` may return `found`. If so, later reads may return nothing older.
    pub fn observe(
        &mut self,
        path: &str,
        floor: usize,
        found: Option<&[u8]>,
    ) -> Result<(), String> {
        let history = self.files.get_mut(path).expect("the file is known");
        let allowed = &history.versions[floor..];
        if let Some(at) = allowed
            .iter()
            .position(|version| version.contents.as_deref() == found)
        {
            history.floor = history.floor.max(floor + at);
            return Ok(());
        }
        let mut inodes = allowed.chunk_by(|_, next| next.is_in_place);
        if found.is_some_and(|found| inodes.any(|versions| is_mix_of(found, versions))) {
            return Ok(());
        }
        let describe = |version: &Version| match &version.contents {
            Some(bytes) => {
                let same = bytes
                    .iter()
                    .zip(found.unwrap_or_default())
                    .take_while(|(a, b)| a == b);
                format!(
                    "{} bytes, of which the first {} match",
                    bytes.len(),
                    same.count()
                )
            }
            None => "no file".to_owned(),
        };
        let allowed: Vec<_> = allowed.iter().map(describe).collect();
        Err(format!(
            "read {:?} bytes of {path}, expected one of {allowed:?}",
            found.map(<[u8]>::len)
        ))
    }

    /// Checks that the log consists of whole records, each at most once, and the acknowledged ones at their offsets.
    pub fn check_log(&self, log: &[u8]) {
        let (mut left, mut at) = (self.records.clone(), 0);
        while at < log.len() {
            let found = left
                .iter()
                .position(|(record, _)| log[at..].starts_with(record));
            let (record, offset) = left.swap_remove(
                found.unwrap_or_else(|| panic!("the log has a torn or repeated record at {at}")),
            );
            assert!(
                offset.is_none_or(|offset| offset == at as u64),
                "the record for {offset:?} is at {at}"
            );
            at += record.len();
        }
        let lost: Vec<_> = left.iter().filter_map(|(_, offset)| *offset).collect();
        assert!(lost.is_empty(), "the log lacks the records at {lost:?}");
    }
}

/// A read is not atomic with changes in place, but its length and each byte must be those of some version.
fn is_mix_of(found: &[u8], versions: &[Version]) -> bool {
    let all: Vec<&[u8]> = versions
        .iter()
        .filter_map(|version| version.contents.as_deref())
        .collect();
    let was_written = |(at, byte)| all.iter().any(|bytes| bytes.get::<usize>(at) == Some(byte));
    all.iter().any(|bytes| bytes.len() == found.len()) && found.iter().enumerate().all(was_written)
}

#[test]
fn stale_reads_and_mixed_files_are_refused() {
    let mut model = Model::default();
    model.begin("f", Some("aa".into()), false);
    model.acknowledge("f");
    model.begin("f", Some("bb".into()), true);
    model.begin("f", Some("cc".into()), false);
    assert!(model.observe("f", model.floor("f"), None).is_err());
    for (found, is_allowed) in [
        ("ab", true),
        ("bc", false),
        ("a", false),
        ("cc", true),
        ("bb", false),
    ] {
        let observed = model.observe("f", model.floor("f"), Some(found.as_bytes()));
        assert_eq!(observed.is_ok(), is_allowed, "{found}");
    }
}
