//! The keys of the `system` family: the state's own counters and work lists.

use super::{Parser, join};
use quarry_common::Result;
use quarry_common::ids::{ChunkId, DiskId, InodeId, PoolId, SessionId, ShardId, Slot, Version};
use quarry_common::time::Nanos;

/// A parsed key of `system`. Raft keeps its own keys in that family, with the prefix `raft/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SystemKey {
    /// The version of the last command.
    LastVersion,
    /// The sequence of the next new inode of a slot.
    NextInode(Slot),
    /// The sequence of the next new chunk of a slot.
    NextChunk(Slot),
    /// The next new disk.
    NextDisk,
    /// The sequence of the next new session.
    NextSession,
    /// The number of the next secret key for receipts.
    NextReceiptKey,
    /// The epoch of the map.
    Epoch,
    /// The rules by which commands are applied.
    FeatureLevel,
    /// An orphan, which is kept only for clients that have it open, by the version at which it lost its last name.
    Orphan(Version, InodeId),
    /// A file with extents beyond a truncation that wait to be removed.
    Trimmed(InodeId),
    /// An expired session.
    LostSession(SessionId),
    /// The replies that an expired session had not acknowledged.
    LostAnswers(SessionId),
    /// The number of unreferenced chunks.
    UnreferencedChunks,
    /// The next new metaserver.
    NextMetaserver,
    /// A chunk that lost its last reference and is not yet marked for deletion.
    Unreferenced(PoolId, ChunkId),
    /// The number of chunks that are pending deletion.
    DoomedChunks,
    /// How long a disk has been down.
    DownFor(DiskId),
    /// A file that may have ranges of many small extents.
    Fragmented(InodeId),
    /// The version at which a snapshot was last created or deleted.
    SnapshotsChanged,
    /// A deleted snapshot whose history has not been freed completely.
    Released(Version),
    /// A directory that sets its own undelete period.
    Period(InodeId),
    /// The scrub interval and the requested scrubs.
    Scrub,
    /// The progress of key rotation.
    Rotation,
    /// Whether an admin has paused balancing.
    BalancePaused,
    /// The pace of moves, if an admin has set it.
    MovePace,
    /// Whether an admin has switched off the encryption of reads over TCP.
    UnencryptedReads,
    /// How many times `quarry fsck` has corrected counts.
    CountCorrections,
    /// The number of this shard. The first shard does not store it.
    Shard,
    /// A prepared transaction, by its coordinator and number.
    Prepared(ShardId, u64),
    /// How many transactions are prepared, and whether one locks the whole shard.
    PreparedSummary,
    /// The locks of prepared transactions on an inode.
    InodeLock(InodeId),
    /// The locks of prepared transactions on a session.
    SessionLock(SessionId),
}

const LAST_VERSION: &[u8] = b"last_version";
const NEXT_INODE: &[u8] = b"next_inode/";
const NEXT_CHUNK: &[u8] = b"next_chunk/";
const NEXT_DISK: &[u8] = b"next_disk";
const NEXT_SESSION: &[u8] = b"next_session";
const NEXT_RECEIPT_KEY: &[u8] = b"next_receipt_key";
const EPOCH: &[u8] = b"epoch";
const FEATURE_LEVEL: &[u8] = b"feature_level";
const ORPHAN: &[u8] = b"orphan/";
const TRIMMED: &[u8] = b"trimmed/";
const LOST_SESSION: &[u8] = b"lost_session/";
const LOST_ANSWERS: &[u8] = b"lost_answers/";
const UNREFERENCED_CHUNKS: &[u8] = b"unreferenced_chunks";
const NEXT_METASERVER: &[u8] = b"next_metaserver";
const UNREFERENCED: &[u8] = b"unreferenced/";
const DOOMED_CHUNKS: &[u8] = b"doomed_chunks";
const DOWN_FOR: &[u8] = b"down_for/";
const FRAGMENTED: &[u8] = b"fragmented/";
const SNAPSHOTS_CHANGED: &[u8] = b"snapshots_changed";
const RELEASED: &[u8] = b"released/";
const EXPIRY: &[u8] = b"expiry/";
const PERIOD: &[u8] = b"period/";
const ROTATION: &[u8] = b"rotation";
const SCRUB: &[u8] = b"scrub";
const SPARE: &[u8] = b"spare/";
const UNENCRYPTED_READS: &[u8] = b"unencrypted_reads";
const BALANCE_PAUSED: &[u8] = b"balance_paused";
const MOVE_PACE: &[u8] = b"move_pace";
const COUNT_CORRECTIONS: &[u8] = b"count_corrections";
const SHARD: &[u8] = b"shard_number";
const PREPARED: &[u8] = b"prepared/";
const PREPARED_SUMMARY: &[u8] = b"prepared_summary";
const INODE_LOCK: &[u8] = b"inode_lock/";
const SESSION_LOCK: &[u8] = b"session_lock/";

/// `system`: a counter, a setting or an item of a work list.
pub fn system(part: SystemKey) -> Vec<u8> {
    match part {
        SystemKey::LastVersion => LAST_VERSION.to_vec(),
        SystemKey::NextInode(slot) => join(&[NEXT_INODE, &slot.0.to_be_bytes()]),
        SystemKey::NextChunk(slot) => join(&[NEXT_CHUNK, &slot.0.to_be_bytes()]),
        SystemKey::NextDisk => NEXT_DISK.to_vec(),
        SystemKey::NextSession => NEXT_SESSION.to_vec(),
        SystemKey::NextReceiptKey => NEXT_RECEIPT_KEY.to_vec(),
        SystemKey::Epoch => EPOCH.to_vec(),
        SystemKey::FeatureLevel => FEATURE_LEVEL.to_vec(),
        SystemKey::Orphan(at, inode) => {
            join(&[ORPHAN, &at.0.to_be_bytes(), &inode.0.to_be_bytes()])
        }
        SystemKey::Trimmed(inode) => join(&[TRIMMED, &inode.0.to_be_bytes()]),
        SystemKey::LostSession(session) => join(&[LOST_SESSION, &session.0.to_be_bytes()]),
        SystemKey::LostAnswers(session) => join(&[LOST_ANSWERS, &session.0.to_be_bytes()]),
        SystemKey::UnreferencedChunks => UNREFERENCED_CHUNKS.to_vec(),
        SystemKey::NextMetaserver => NEXT_METASERVER.to_vec(),
        SystemKey::Unreferenced(pool, chunk) => {
            join(&[UNREFERENCED, &pool.0.to_be_bytes(), &chunk.0.to_be_bytes()])
        }
        SystemKey::DoomedChunks => DOOMED_CHUNKS.to_vec(),
        SystemKey::DownFor(disk) => join(&[DOWN_FOR, &disk.0.to_be_bytes()]),
        SystemKey::Fragmented(inode) => join(&[FRAGMENTED, &inode.0.to_be_bytes()]),
        SystemKey::SnapshotsChanged => SNAPSHOTS_CHANGED.to_vec(),
        SystemKey::Released(at) => join(&[RELEASED, &at.0.to_be_bytes()]),
        SystemKey::Rotation => ROTATION.to_vec(),
        SystemKey::BalancePaused => BALANCE_PAUSED.to_vec(),
        SystemKey::MovePace => MOVE_PACE.to_vec(),
        SystemKey::Scrub => SCRUB.to_vec(),
        SystemKey::UnencryptedReads => UNENCRYPTED_READS.to_vec(),
        SystemKey::CountCorrections => COUNT_CORRECTIONS.to_vec(),
        SystemKey::Period(dir) => join(&[PERIOD, &dir.0.to_be_bytes()]),
        SystemKey::Shard => SHARD.to_vec(),
        SystemKey::Prepared(shard, number) => {
            join(&[PREPARED, &shard.0.to_be_bytes(), &number.to_be_bytes()])
        }
        SystemKey::PreparedSummary => PREPARED_SUMMARY.to_vec(),
        SystemKey::InodeLock(inode) => join(&[INODE_LOCK, &inode.0.to_be_bytes()]),
        SystemKey::SessionLock(session) => join(&[SESSION_LOCK, &session.0.to_be_bytes()]),
    }
}

/// The prefix of all prepared transactions.
pub fn prepared() -> Vec<u8> {
    PREPARED.to_vec()
}

/// Reads the key of a prepared transaction: its coordinator and number.
pub fn parse_prepared(key: &[u8]) -> Result<(ShardId, u64)> {
    let mut parser = Parser::after(PREPARED, "a prepared transaction", key)?;
    let parts = (ShardId(parser.u32()?), parser.u64()?);
    parser.end(parts)
}

/// The prefix of all chunks that lost their last reference and are not yet marked for deletion.
pub fn unreferenced() -> Vec<u8> {
    UNREFERENCED.to_vec()
}

/// Reads the key of a chunk that lost its last reference.
pub fn parse_unreferenced(key: &[u8]) -> Result<(PoolId, ChunkId)> {
    let mut parser = Parser::after(UNREFERENCED, "an unreferenced chunk", key)?;
    let parts = (PoolId(parser.u16()?), ChunkId(parser.u64()?));
    parser.end(parts)
}

/// The prefix of all orphans, the oldest first.
pub fn orphans() -> Vec<u8> {
    ORPHAN.to_vec()
}

/// Reads an orphan's key: the version at which it was orphaned, and the inode.
pub fn parse_orphan(key: &[u8]) -> Result<(Version, InodeId)> {
    let mut parser = Parser::after(ORPHAN, "an orphan", key)?;
    let parts = (Version(parser.u64()?), InodeId(parser.u64()?));
    parser.end(parts)
}

/// The prefix of all files with extents beyond a truncation.
pub fn trimmed() -> Vec<u8> {
    TRIMMED.to_vec()
}

/// Reads the key of a file with extents beyond a truncation.
pub fn parse_trimmed(key: &[u8]) -> Result<InodeId> {
    let mut parser = Parser::after(TRIMMED, "a truncated file", key)?;
    let inode = InodeId(parser.u64()?);
    parser.end(inode)
}

/// The prefix of all files that may have ranges of many small extents.
pub fn fragmented() -> Vec<u8> {
    FRAGMENTED.to_vec()
}

/// Reads the key of a file that may have ranges of many small extents.
pub fn parse_fragmented(key: &[u8]) -> Result<InodeId> {
    let mut parser = Parser::after(FRAGMENTED, "a fragmented file", key)?;
    let inode = InodeId(parser.u64()?);
    parser.end(inode)
}

/// The prefix of all snapshots that were deleted, the oldest first.
pub fn released() -> Vec<u8> {
    RELEASED.to_vec()
}

/// Reads the key of a snapshot that was deleted.
pub fn parse_released(key: &[u8]) -> Result<Version> {
    let mut parser = Parser::after(RELEASED, "a deleted snapshot", key)?;
    let at = Version(parser.u64()?);
    parser.end(at)
}

/// `system`: indexes a removed name by the end of its undelete period.
pub fn expiry(until: Nanos, removed: &[u8]) -> Vec<u8> {
    // Times before 1970 do not occur.
    join(&[EXPIRY, &until.0.to_be_bytes(), removed])
}

/// The prefix of all removed names, ordered by expiry time.
pub fn expiries() -> Vec<u8> {
    EXPIRY.to_vec()
}

/// Reads [`expiry`].
pub fn parse_expiry(key: &[u8]) -> Result<(Nanos, &[u8])> {
    let mut parser = Parser::after(EXPIRY, "an expiry time", key)?;
    let until = Nanos(parser.u64()?.cast_signed());
    Ok((until, parser.rest))
}

/// `system`: a removed name to which no bytes are charged, because the file has or had another name.
pub fn spare(inode: InodeId, removed: &[u8]) -> Vec<u8> {
    join(&[SPARE, &inode.0.to_be_bytes(), removed])
}

/// The prefix of all [`spare`] names of a file.
pub fn spares(inode: InodeId) -> Vec<u8> {
    spare(inode, &[])
}

/// Reads [`spare`].
pub fn parse_spare(key: &[u8]) -> Result<(InodeId, &[u8])> {
    let mut parser = Parser::after(SPARE, "a spare name", key)?;
    let inode = InodeId(parser.u64()?);
    Ok((inode, parser.rest))
}

/// The prefix of all directories that set their own undelete period.
pub fn periods() -> Vec<u8> {
    PERIOD.to_vec()
}

/// Reads the key of a directory that sets its own undelete period.
pub fn parse_period(key: &[u8]) -> Result<InodeId> {
    let mut parser = Parser::after(PERIOD, "a directory with an undelete period", key)?;
    let dir = InodeId(parser.u64()?);
    parser.end(dir)
}

/// The prefix of all disks that are noted as down.
pub fn downs() -> Vec<u8> {
    DOWN_FOR.to_vec()
}

/// Reads the key of a disk that is noted as down.
pub fn parse_down(key: &[u8]) -> Result<DiskId> {
    let mut parser = Parser::after(DOWN_FOR, "a disk that is down", key)?;
    let disk = DiskId(parser.u32()?);
    parser.end(disk)
}

/// The prefix of all expired sessions, oldest first.
pub fn lost_sessions() -> Vec<u8> {
    LOST_SESSION.to_vec()
}

/// Reads the key of an expired session.
pub fn parse_lost_session(key: &[u8]) -> Result<SessionId> {
    let mut parser = Parser::after(LOST_SESSION, "an expired session", key)?;
    let session = SessionId(parser.u64()?);
    parser.end(session)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip() {
        let (i, version) = (InodeId(0x0102), Version(0x00ff_0000));
        let goes = expiry(Nanos(7), b"removed");
        assert_eq!(parse_expiry(&goes).unwrap(), (Nanos(7), &b"removed"[..]));
        let other = spare(i, b"removed");
        assert!(other.starts_with(&spares(i)));
        assert_eq!(parse_spare(&other).unwrap(), (i, &b"removed"[..]));
        let gone = system(SystemKey::Released(version));
        assert!(gone.starts_with(&released()));
        assert_eq!(parse_released(&gone).unwrap(), version);
        let period = system(SystemKey::Period(i));
        assert!(period.starts_with(&periods()));
        assert_eq!(parse_period(&period).unwrap(), i);
        let orphan = system(SystemKey::Orphan(version, i));
        assert!(orphan.starts_with(&orphans()));
        assert_eq!(parse_orphan(&orphan).unwrap(), (version, i));
        let lost = system(SystemKey::LostSession(SessionId(9)));
        assert!(lost.starts_with(&lost_sessions()));
        assert_eq!(parse_lost_session(&lost).unwrap(), SessionId(9));
        let down = system(SystemKey::DownFor(DiskId(7)));
        assert!(down.starts_with(&downs()));
        assert_eq!(parse_down(&down).unwrap(), DiskId(7));
        let fragmented = system(SystemKey::Fragmented(i));
        assert!(fragmented.starts_with(&super::fragmented()));
        assert_eq!(parse_fragmented(&fragmented).unwrap(), i);
        let voted = system(SystemKey::Prepared(ShardId(3), 77));
        assert!(voted.starts_with(&prepared()));
        assert_eq!(parse_prepared(&voted).unwrap(), (ShardId(3), 77));
        let place = (PoolId(3), ChunkId(99));
        let unreferenced = system(SystemKey::Unreferenced(place.0, place.1));
        assert!(unreferenced.starts_with(&super::unreferenced()));
        assert_eq!(parse_unreferenced(&unreferenced).unwrap(), place);
    }

    #[test]
    fn keys_of_another_shape_are_refused_and_never_panic() {
        for len in 0..40 {
            let key = vec![0xee; len];
            let refused = [
                parse_orphan(&key).is_err(),
                parse_unreferenced(&key).is_err(),
                parse_down(&key).is_err(),
                parse_fragmented(&key).is_err(),
                parse_period(&key).is_err(),
            ];
            assert_eq!(refused, [true; 5], "{len} bytes");
        }
    }
}
