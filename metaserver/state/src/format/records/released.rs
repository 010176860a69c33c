//! Tests that the records of every release are still read, and still written at that release's feature level.
//!
//! `level_1.golden` has one line for each enum variant of each record, taken from `tests/tests/formats.golden` of
//! release 0.1.0. Unlike that listing, it never changes. A release that changes a record adds a file for its level.

use super::*;
use crate::format::data_records::*;
use crate::format::history_records::{CoverRecord, HistoryRecord, SnapshotRecord};
use crate::format::removed_record::RemovedRecord;
use crate::ops::history::schedules::ScheduleRecord;

/// Reads `bytes` as the record type called `name`, and writes the record again at `level`.
fn rewrite(name: &str, bytes: &[u8], level: FeatureLevel) -> Result<Vec<u8>> {
    macro_rules! one_of {
        ($($record:ident),*) => {
            match name {
                $(stringify!($record) => Ok($record::from_bytes(bytes)?.to_bytes_at(level)),)*
                _ => panic!("{name} was released and has no reader"),
            }
        };
    }
    one_of!(
        InodeRecord,
        DentryRecord,
        NameRecord,
        ExtentRecord,
        XattrRecord,
        AtimeRecord,
        ChunkRecord,
        UsageRecord,
        NumberRecord,
        OrphanRecord,
        SessionRecord,
        AnswersRecord,
        RangeRecord,
        Present,
        LostSessionRecord,
        LostAnswersRecord,
        TopologyRecord,
        RowRecord,
        UserRecord,
        SecretRecord,
        DoomedRecord,
        LockRecord,
        SnapshotRecord,
        HistoryRecord,
        CoverRecord,
        RemovedRecord,
        ScheduleRecord
    )
}

#[test]
fn records_of_the_first_release_are_read_and_written_unchanged_at_level_1() {
    for line in include_str!("level_1.golden").lines() {
        let (name, hex) = line.split_once(' ').unwrap();
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        let bytes: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
        let rewritten = rewrite(name, &bytes, FeatureLevel::V1);
        assert_eq!(rewritten, Ok(bytes), "{name} needs a Record::PREVIOUS");
    }
}
