//! Every refusal that can be stored, with its fields, its code and its current wording. The wording may change freely.

use super::{ExtentFault, Name, OwnerAction, Subject};
use crate::format::access_mask::AccessMask;
use crate::format::held_lock::HeldBy;
use quarry_common::Code;
use quarry_common::acl::AclFault;
use quarry_common::checksum::Crc;
use quarry_common::ids::{
    ChunkId, FileOffset, Gid, InodeId, PgId, PoolId, SessionId, Uid, Version,
};
use quarry_common::limits::{
    DIRECTORY_DEPTH_MAX, EXTENTS_PER_COMMAND_MAX, FILE_LEN_MAX, LINKS_MAX, LOCKS_PER_FILE_MAX,
    LOCKS_PER_SESSION_MAX, NAME_LEN_MAX, PATH_LEN_MAX, RANGE_CHUNKS_MAX,
    SCHEDULES_PER_DIRECTORY_MAX, SNAPSHOT_HOLDS_MAX, SNAPSHOT_LOCK_DAYS_MAX, XATTR_LEN_MAX,
};
use quarry_common::locks::{END, Held, LockKind, LockMode};
use quarry_common::token::receipt::ReceiptFault;
use std::fmt;

/// Defines [`Refusal`] from rows of the form `Variant { fields } => code, format string, arguments;`.
macro_rules! refusals {
    ($($name:ident $({ $($field:ident: $type:ty),* })? => $code:expr, $text:literal $(, $argument:expr)*;)*) => {
        /// Why the state machine refuses an operation.
        #[derive(Debug)]
        pub(crate) enum Refusal { $($name $({ $($field: $type),* })?,)* }

        impl Refusal {
            #[allow(unused_variables, reason = "few codes depend on a field")]
            pub(super) fn code(&self) -> Code {
                match self { $(Refusal::$name $({ $($field),* })? => $code,)* }
            }
        }

        impl fmt::Display for Refusal {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self { $(Refusal::$name $({ $($field),* })? => write!(f, $text $(, $argument)*),)* }
            }
        }
    };
}

refusals! {
    // Permissions
    Denied {
        user: Uid, want: AccessMask, file: Subject, mode: u16, has_acl: bool, owner: Uid, group: Gid
    } => Code::AccessDenied,
        "user {user} may not {} {file} (mode {mode:04o}{}, owner {owner}, group {group})",
        verb(*want),
        if *has_acl { " with an ACL" } else { "" };
    NotOwner { owner: Uid, action: OwnerAction, file: Subject } => Code::NotPermitted,
        "only the owner, user {owner}, may {action} {file}";
    Sticky { user: Uid, file: Subject } => Code::NotPermitted,
        "user {user} owns neither {file} nor its directory, which has the sticky bit set";
    AclOnSymlink { file: Subject } => Code::NotSupported,
        "{file} is a symbolic link, which cannot have an access control list";
    DefaultAclOnFile { file: Subject } => Code::AccessDenied,
        "{file} is not a directory, so it cannot have a default access control list";
    AclTooLong { limit: usize } => Code::TooBig,
        "an access control list is limited to {limit} bytes";
    InvalidAcl { fault: AclFault } => fault.code(),
        "{fault}";

    // Inodes and names
    InodeGone { inode: InodeId } => Code::Stale,
        "inode {inode} no longer exists";
    NotInSnapshot { inode: InodeId } => Code::Stale,
        "in the snapshot: inode {inode} no longer exists";
    InodeIdsUsedUp => Code::ClusterFull,
        "all inode numbers of this shard are used up";
    ParentNotDirectory { file: Subject, inode: InodeId } => Code::NotDirectory,
        "{file} ({inode}) is not a directory";
    NotDirectory { file: Subject } => Code::NotDirectory,
        "{file} is not a directory";
    TooDeep { dir: InodeId } => Code::NameTooLong,
        "directory {dir} is nested too deeply: the limit is {DIRECTORY_DEPTH_MAX} levels; use \
         fewer levels or move it up";
    NameTooLong { start: Name, len: usize } => Code::NameTooLong,
        "invalid name '{start}...': it has {len} bytes, the limit is {NAME_LEN_MAX}";
    NameEmpty => Code::Invalid,
        "invalid name '': it is empty";
    NameIsDots { name: Name } => Code::Invalid,
        "invalid name '{name}': it refers to an existing directory";
    NameReserved { name: Name } => Code::Invalid,
        "invalid name '{name}': it is reserved for snapshots";
    NameHasSlash { name: Name } => Code::Invalid,
        "invalid name '{name}': it contains a '/'";
    NameHasNul { name: Name } => Code::Invalid,
        "invalid name '{name}': it contains a NUL byte";
    NameMissing { name: Name, dir: Subject } => Code::NotFound,
        "there is no '{name}' in directory {dir}";
    NameExists { name: Name, dir: Subject } => Code::Exists,
        "'{name}' already exists in directory {dir}";
    CreateInRemoved { dir: InodeId } => Code::NotFound,
        "directory {dir} was removed: nothing can be created in it";
    CreateOverDirectory { name: Name } => Code::IsDirectory,
        "'{name}' is a directory, not a file";
    DeviceNeedsSuperuser { name: Name } => Code::NotPermitted,
        "only a superuser may create the device '{name}'";
    TargetEmpty { name: Name } => Code::NotFound,
        "cannot create '{name}': a symbolic link needs a target";
    TargetTooLong { name: Name, len: usize } => Code::NameTooLong,
        "cannot create '{name}': its target has {len} bytes, the limit is {}",
        PATH_LEN_MAX - 1;
    TargetHasNul { name: Name } => Code::Invalid,
        "cannot create '{name}': its target contains a NUL byte";
    TooManyLinks { file: Subject } => Code::TooManyLinks,
        "{file} has reached the limit of {LINKS_MAX} hard links";
    LinkToDirectory { dir: Subject } => Code::NotPermitted,
        "{dir} is a directory, which cannot have hard links";
    LinkToUnlinked { inode: InodeId } => Code::NotFound,
        "inode {inode} has no names left, and this session does not hold it";
    UnlinkDirectory { dir: Subject } => Code::IsDirectory,
        "{dir} is a directory: remove it with rmdir";
    NotEmpty { dir: Subject, entries: u64 } => Code::NotEmpty,
        "directory {dir} is not empty: it has {entries} {}",
        if *entries == 1 { "entry" } else { "entries" };
    RemoveTreeNeedsSuperuser { name: Name } => Code::NotPermitted,
        "only a superuser may remove the tree '{name}' in one operation";
    RenameOverDirectory { dir: Subject } => Code::IsDirectory,
        "{dir} is a directory and cannot be replaced by a file";
    MoveIntoItself { name: Name } => Code::Invalid,
        "cannot move directory '{name}' into itself";
    MoveIntoRemoved { dir: InodeId } => Code::NotFound,
        "directory {dir} was removed: nothing can be moved into it";
    NothingToUndelete { name: Name, dir: Subject } => Code::NotFound,
        "cannot undelete '{name}': it was not removed from directory {dir}, or its undelete \
         period has ended";
    RootCannotInherit => Code::Invalid,
        "/ has no parent to inherit a policy from: specify a period";

    // Attributes
    ChownNeedsSuperuser { file: Subject } => Code::NotPermitted,
        "only a superuser may change the owner of {file}";
    NotInNewGroup { user: Uid, file: Subject } => Code::NotPermitted,
        "user {user} is not a member of the new group of {file}";
    ModeOfSymlink { file: Subject } => Code::NotSupported,
        "{file} is a symbolic link, whose mode cannot be changed";
    TruncateDirectory { dir: Subject } => Code::IsDirectory,
        "{dir} is a directory and cannot be truncated";
    TruncateSpecialFile { file: Subject } => Code::Invalid,
        "{file} is not a regular file and cannot be truncated";
    SizeTooBig { file: Subject, size: u64 } => Code::FileTooBig,
        "cannot resize {file} to {size} bytes: the limit is {FILE_LEN_MAX}";
    XattrTooLong { name: Name, len: usize } => Code::TooBig,
        "attribute '{name}' cannot have {len} bytes: the limit is {XATTR_LEN_MAX}";
    XattrExists { file: Subject, name: Name } => Code::Exists,
        "{file} already has an attribute '{name}'";
    XattrMissing { file: Subject, name: Name } => Code::NoAttribute,
        "{file} has no attribute '{name}'";
    TooManyXattrs { file: Subject } => Code::TooBig,
        "{file} has too many attributes: their names exceed the size limit of a listing";
    XattrNameTooLong { len: usize } => Code::OutOfRange,
        "the attribute name has {len} bytes, the limit is {NAME_LEN_MAX}";
    XattrNameHasNul { name: Name } => Code::Invalid,
        "invalid attribute name '{name}': it contains a NUL byte";
    XattrNameIsPrefix { name: Name } => Code::Invalid,
        "invalid attribute name '{name}': nothing follows the dot";
    XattrNamespaceUnknown { name: Name } => Code::NotSupported,
        "unsupported attribute name '{name}': expected the prefix 'user.', 'trusted.' or \
         'security.'";
    XattrNeedsSuperuser { file: Subject, name: Name } => Code::NotPermitted,
        "cannot set attribute '{name}' of {file}: only a superuser may set it";
    XattrOnSticky { file: Subject, name: Name } => Code::NotPermitted,
        "cannot set attribute '{name}' of {file}: only the owner may set it on a directory with \
         the sticky bit";
    XattrOnSpecialFile { file: Subject, name: Name } => Code::NotPermitted,
        "cannot set attribute '{name}' of {file}: only regular files and directories can have \
         user attributes";

    // File contents
    ContentsOfDirectory { dir: Subject, inode: InodeId } => Code::IsDirectory,
        "{dir} ({inode}) is a directory, not a file";
    ContentsOfSpecialFile { file: Subject, inode: InodeId } => Code::Invalid,
        "{file} ({inode}) is not a regular file, so it has no contents";
    FileTooLong => Code::FileTooBig,
        "a file is limited to {FILE_LEN_MAX} bytes";
    TooManyExtents { count: usize } => Code::TooBig,
        "too many extents in one operation: {count}, the limit is {EXTENTS_PER_COMMAND_MAX}; \
         commit them in parts";
    ExtentsOverlap { offset: u64 } => Code::Invalid,
        "two extents of one operation overlap at offset {offset}";
    InvalidExtent { offset: FileOffset, len: u64, fault: ExtentFault } => Code::Invalid,
        "the extent at offset {offset} ({len} bytes) {fault}";
    ExtentBeyondAppend { len: u64 } => Code::Invalid,
        "an extent ends beyond the {len} appended bytes";
    ExtentBeyondFile { size: u64 } => Code::Invalid,
        "an extent ends beyond the {size} bytes of the file";
    OverwritesTooMany { limit: usize } => Code::TooBig,
        "the write would overwrite more than {limit} extents at once: write it in smaller parts";
    ScansTooMany { limit: usize } => Code::TooBig,
        "the operation would scan more than {limit} extents: request a smaller range, or try \
         again when truncated data has been purged";
    CloneOverlaps => Code::Invalid,
        "cannot clone a range of a file onto an overlapping range";
    ClonesTooMany => Code::TooBig,
        "cannot clone more than {EXTENTS_PER_COMMAND_MAX} extents at once: clone the range in \
         smaller parts";
    PublishOverDirectory { name: Name } => Code::IsDirectory,
        "'{name}' is a directory and cannot be replaced by a file";
    PublishNotHeld { inode: InodeId } => Code::Stale,
        "only an unnamed file that this session created can be published: inode {inode} no longer \
         exists";

    // Chunks and receipts
    SessionNotOpen { session: SessionId } => Code::SessionLost,
        "session {session} is not open: its uncommitted data must be written again in a new \
         session";
    InvalidChunkCount { count: u32 } => Code::Invalid,
        "invalid request for {count} chunk ids: expected 1 to {RANGE_CHUNKS_MAX}";
    ChunkIdsUsedUp => Code::ClusterFull,
        "all chunk numbers of this shard are used up";
    PoolMissing { pool: PoolId } => Code::NotFound,
        "there is no pool {pool}";
    PoolNotWritable { pool: String, min: usize, hosts: Vec<String> } => Code::TooFewDisks,
        "pool '{pool}' is not writable yet: each placement group needs disks on {min} hosts, and \
         {}; start dataservers on more hosts, or wait until the running ones have been placed",
        known_hosts(hosts);
    TooFewMembers {
        pool: PoolId, pg: PgId, present: usize, min: usize, pool_name: String
    } => Code::TooFewDisks,
        "placement group {pool}.{pg} has {present} members, but {min} are required: start more \
         dataservers for pool '{pool_name}'";
    ChunkOfUnknownPool { pool: PoolId, chunk: ChunkId } => Code::BadReceipt,
        "chunk {chunk} of pool {pool} belongs to a pool that does not exist: write the data again \
         to a new chunk";
    ChunkPendingDeletion { pool: PoolId, chunk: ChunkId } => Code::BadReceipt,
        "chunk {chunk} of pool {pool} is pending deletion: write the data again to a new chunk";
    InvalidChunkLen { pool: PoolId, chunk: ChunkId } => Code::BadReceipt,
        "chunk {chunk} of pool {pool} is empty or exceeds the pool's chunk size: write the data \
         again to a new chunk";
    ChunkBelowMark { pool: PoolId, chunk: ChunkId } => Code::BadReceipt,
        "chunk {chunk} of pool {pool} is below the mark under which the session promised to \
         commit no new chunks: write the data again to one of the session's own chunks";
    ChunkOutsideRanges { pool: PoolId, chunk: ChunkId } => Code::BadReceipt,
        "chunk {chunk} of pool {pool} is not in any range of the session: write the data again to \
         one of the session's own chunks";
    ChunkCrcDiffers {
        pool: PoolId, chunk: ChunkId, crc: Crc, len: u32, committed: Crc
    } => Code::BadReceipt,
        "the receipt for chunk {chunk} of pool {pool} has CRC {crc:?} over {len} bytes, but the \
         committed data has {committed:?}: write the data again to a new chunk";
    InvalidReceipt { pool: PoolId, chunk: ChunkId, fault: ReceiptFault } => Code::BadReceipt,
        "the receipt for chunk {chunk} of pool {pool} {fault}";

    // Atomic lists
    InList { number: usize, refusal: Box<Refusal> } => refusal.code(),
        "operation {number} of the list: {refusal}";
    ListTooLong { ops: usize, expectations: usize, limit: usize } => Code::TooBig,
        "the list has {ops} operations and {expectations} expectations, the limit is {limit} of \
         each: split it";
    ListNested => Code::Invalid,
        "operation lists cannot be nested";
    NotAllowedInList => Code::Invalid,
        "a list cannot grant chunk ranges or take, change or schedule snapshots: send that \
         operation on its own";
    ListExaminesTooMany { ops: usize, limit: u64 } => Code::TooBig,
        "the first {ops} operations of the list examine more than {limit} names and directories: \
         split the list";
    ListChangesTooMany { ops: usize, limit: usize } => Code::TooBig,
        "the first {ops} operations of the list change more than {limit} records: split the list";
    InodeChanged { inode: InodeId } => Code::Changed,
        "inode {inode} changed concurrently";
    ContentsChanged { inode: InodeId } => Code::Changed,
        "the contents of inode {inode} changed concurrently";
    NameChanged { name: Name, dir: InodeId } => Code::Changed,
        "'{name}' in directory {dir} changed concurrently";
    RangeChanged { inode: InodeId, offset: FileOffset } => Code::Changed,
        "inode {inode} from byte {offset} onward changed concurrently";

    // Locks
    InvalidLockRange { start: u64, end: u64 } => Code::Invalid,
        "invalid lock range: bytes {start} to {end}";
    Locked { inode: InodeId, by: HeldBy } => Code::Locked,
        "inode {inode} is locked: process {} of session {} holds {}",
        by.held.pid,
        by.holder.0,
        lock(by);
    TooManyLocksOnFile { inode: InodeId, count: usize } => Code::TooManyLocks,
        "inode {inode} has {count} locks, the limit is {LOCKS_PER_FILE_MAX}: lock fewer, longer \
         ranges";
    TooManyLocksInSession { count: u64 } => Code::TooManyLocks,
        "this client has {count} locks, the limit is {LOCKS_PER_SESSION_MAX}: release some";

    // Snapshots and schedules
    SnapshotOfRemoved { dir: Subject } => Code::NotFound,
        "directory {dir} was removed";
    TooManySnapshots { dir: Subject, count: usize } => Code::TooBig,
        "directory {dir} has reached the limit of {count} snapshots: delete some first";
    SnapshotExists { dir: Subject, name: Name } => Code::Exists,
        "directory {dir} already has a snapshot '{name}'";
    SnapshotMissing { dir: Subject } => Code::NotFound,
        "directory {dir} no longer has that snapshot";
    HasSnapshots { name: Name, count: usize } => Code::NotEmpty,
        "directory '{name}' has {count} snapshot{}: delete them first (quarry snapshot delete), \
         or remove them with the directory (quarry rm -r --snapshots)",
        if *count == 1 { "" } else { "s" };
    HoldMissing { name: Name, hold: String } => Code::NotFound,
        "snapshot '{name}' has no hold named '{hold}'";
    InvalidHoldName => Code::Invalid,
        "invalid hold name: expected 1 to 255 bytes";
    TooManyHolds { name: Name } => Code::TooBig,
        "snapshot '{name}' has reached the limit of {SNAPSHOT_HOLDS_MAX} holds";
    SnapshotHeld { name: Name, hold: String } => Code::Busy,
        "snapshot '{name}' is held by '{hold}': wait until the hold is released, or release it \
         with 'quarry snapshot hold --release DIR \"{name}\" \"{hold}\"'";
    SnapshotLockShortened { name: Name } => Code::NotPermitted,
        "snapshot '{name}' is already locked for longer, and a lock cannot be shortened";
    SnapshotLockTooLong => Code::NotPermitted,
        "a snapshot can be locked for at most {SNAPSHOT_LOCK_DAYS_MAX} days from now, because its \
         space cannot be freed until then; an admin can lock it for longer";
    SnapshotLocked { name: Name, seconds: i64 } => Code::NotPermitted,
        "snapshot '{name}' is locked for {} and cannot be deleted until then",
        time_left(*seconds);
    BackupNeedsAdmin => Code::NotPermitted,
        "only an admin may schedule backups";
    TooManySchedules => Code::TooBig,
        "the directory has reached the limit of {SCHEDULES_PER_DIRECTORY_MAX} schedules: remove \
         one first";
    BackupTargetShared => Code::Invalid,
        "another schedule of the directory uses the same target with a different retention rule, \
         so each would remove the other's backups: use the same rule, or another target";
    KeepsTooMany { keep: String, own: usize, others: usize, limit: usize } => Code::TooBig,
        "'{keep}' keeps up to {own} snapshots{}: the schedules of a directory can keep at most \
         {limit}",
        kept_by_others(*others);
    ScheduleMissing { number: Version } => Code::NotFound,
        "the directory has no schedule {number}";
}

fn verb(want: AccessMask) -> &'static str {
    match want {
        AccessMask::READ => "read",
        AccessMask::WRITE => "write",
        AccessMask::SEARCH => "search",
        _ => "modify",
    }
}

fn known_hosts(hosts: &[String]) -> String {
    match hosts.len() {
        0 => "none has registered".to_owned(),
        count @ ..=8 => format!("{count} have disks ({})", hosts.join(", ")),
        count => format!("{count} have disks ({}, ...)", hosts[..8].join(", ")),
    }
}

fn lock(by: &HeldBy) -> String {
    let Held { start, end, .. } = by.held;
    let mode = match by.held.mode {
        LockMode::Shared => "shared",
        LockMode::Exclusive => "exclusive",
    };
    match by.kind {
        LockKind::Whole => format!("the whole file ({mode})"),
        LockKind::Ranges if end == END => format!("everything from byte {start} onward ({mode})"),
        LockKind::Ranges => format!("bytes {start} to {} ({mode})", end - 1),
    }
}

fn time_left(seconds: i64) -> String {
    match seconds {
        ..=120 => format!("{seconds} more seconds"),
        121..=7_200 => format!("{} more minutes", seconds / 60),
        7_201..=172_800 => format!("{} more hours", seconds / 3_600),
        _ => format!("{} more days", seconds / 86_400),
    }
}

fn kept_by_others(count: usize) -> String {
    match count {
        0 => String::new(),
        _ => format!(", and the directory's other schedules keep {count}"),
    }
}
