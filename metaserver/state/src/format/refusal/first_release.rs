//! The wording of refusals in release 0.1.0. **This file is a stored format: never edit a text.**
//!
//! At feature level 1 these texts are written to the state, byte for byte, and their length counts towards the limits
//! of the reply cache. The file therefore shares no wording and no limit with [`super::current`]. The integration test
//! `first_release` compares it with the output of the real release.

use super::{ExtentFault, OwnerAction, Refusal, Subject};
use crate::format::access_mask::AccessMask;
use crate::format::held_lock::HeldBy;
use quarry_common::acl::AclFault;
use quarry_common::locks::{END, Held, LockKind, LockMode};
use quarry_common::token::receipt::ReceiptFault;

/// The text that release 0.1.0 has for `refusal`.
pub(super) fn text(refusal: &Refusal) -> String {
    match refusal {
        // Permissions
        Refusal::Denied {
            user,
            want,
            file,
            mode,
            has_acl,
            owner,
            group,
        } => format!(
            "user {user} may not {} {file} (mode {mode:04o}{}, owner {owner}, group {group})",
            verb(*want),
            if *has_acl { " and a list" } else { "" },
            file = subject(file)
        ),
        Refusal::NotOwner {
            owner,
            action,
            file,
        } => format!(
            "only user {owner}, its owner, may {} {file}",
            owner_action(*action),
            file = subject(file)
        ),
        Refusal::Sticky { user, file } => format!(
            "user {user} owns neither {file} nor the directory, whose sticky bit then forbids it",
            file = subject(file)
        ),
        Refusal::AclOnSymlink { file } => format!(
            "{file} is a symbolic link, which has no lists",
            file = subject(file)
        ),
        Refusal::DefaultAclOnFile { file } => format!(
            "{file} is no directory, in which something could be made",
            file = subject(file)
        ),
        Refusal::AclTooLong { limit } => {
            format!("an access control list has at most {limit} bytes")
        }
        Refusal::InvalidAcl { fault } => acl(*fault),

        // Inodes and names
        Refusal::InodeGone { inode } => format!("inode {inode} does not exist any more"),
        Refusal::NotInSnapshot { inode } => {
            format!("in the snapshot: inode {inode} does not exist any more")
        }
        Refusal::InodeIdsUsedUp => {
            String::from("all inode numbers of this part of the namespace are used up")
        }
        Refusal::ParentNotDirectory { file, inode } => {
            format!("{file} ({inode}) is not a directory", file = subject(file))
        }
        Refusal::NotDirectory { file } => {
            format!("{file} is not a directory", file = subject(file))
        }
        Refusal::TooDeep { dir } => format!(
            "directory {dir} is too deep in the tree: 4096 levels are the most, use fewer or move \
             it up"
        ),
        Refusal::NameTooLong { start, len } => {
            format!("'{start}...' can not be a name: it has {len} bytes, 255 are the most")
        }
        Refusal::NameEmpty => String::from("'' can not be a name: it is empty"),
        Refusal::NameIsDots { name } => {
            format!("'{name}' can not be a name: it means a directory that exists")
        }
        Refusal::NameReserved { name } => {
            format!("'{name}' can not be a name: it is reserved for snapshots")
        }
        Refusal::NameHasSlash { name } => format!("'{name}' can not be a name: it has a '/'"),
        Refusal::NameHasNul { name } => format!("'{name}' can not be a name: it has a NUL"),
        Refusal::NameMissing { name, dir } => format!(
            "there is no '{name}' in directory {dir}",
            dir = subject(dir)
        ),
        Refusal::NameExists { name, dir } => format!(
            "there is a '{name}' in directory {dir} already",
            dir = subject(dir)
        ),
        Refusal::CreateInRemoved { dir } => {
            format!("directory {dir} was removed: nothing can be made in it")
        }
        Refusal::CreateOverDirectory { name } => format!("'{name}' is a directory, not a file"),
        Refusal::DeviceNeedsSuperuser { name } => {
            format!("only a superuser may make the device '{name}'")
        }
        Refusal::TargetEmpty { name } => {
            format!("'{name}' can not be made: a symbolic link needs a target")
        }
        Refusal::TargetTooLong { name, len } => {
            format!("'{name}' can not be made: its target has {len} bytes, 4095 are the most")
        }
        Refusal::TargetHasNul { name } => format!("'{name}' can not be made: its target has a NUL"),
        Refusal::TooManyLinks { file } => format!(
            "{file} has 65000 names, which are the most",
            file = subject(file)
        ),
        Refusal::LinkToDirectory { dir } => format!(
            "{dir} is a directory, which has one name only",
            dir = subject(dir)
        ),
        Refusal::LinkToUnlinked { inode } => {
            format!("inode {inode} has no name left, and this session does not hold it")
        }
        Refusal::UnlinkDirectory { dir } => {
            format!("{dir} is a directory: remove it as one", dir = subject(dir))
        }
        Refusal::NotEmpty { dir, entries } => format!(
            "directory {dir} is not empty: it has {entries} {}",
            if *entries == 1 { "entry" } else { "entries" },
            dir = subject(dir)
        ),
        Refusal::RemoveTreeNeedsSuperuser { name } => {
            format!("only a superuser may remove '{name}' as a whole")
        }
        Refusal::RenameOverDirectory { dir } => format!(
            "{dir} is a directory, which a file can not replace",
            dir = subject(dir)
        ),
        Refusal::MoveIntoItself { name } => {
            format!("directory '{name}' can not be moved into itself")
        }
        Refusal::MoveIntoRemoved { dir } => {
            format!("directory {dir} was removed: nothing can be moved into it")
        }
        Refusal::NothingToUndelete { name, dir } => format!(
            "'{name}' can not be had back: it was not removed from directory {dir}, or too long \
             ago",
            dir = subject(dir)
        ),
        Refusal::RootCannotInherit => {
            String::from("there is nothing above / that it could inherit from: say how long")
        }

        // Attributes
        Refusal::ChownNeedsSuperuser { file } => format!(
            "only a superuser may give {file} to another user",
            file = subject(file)
        ),
        Refusal::NotInNewGroup { user, file } => format!(
            "user {user} is not in the group that {file} is to have",
            file = subject(file)
        ),
        Refusal::ModeOfSymlink { file } => format!(
            "{file} is a symbolic link, which has no mode of its own",
            file = subject(file)
        ),
        Refusal::TruncateDirectory { dir } => format!(
            "{dir} is a directory, which has no length to set",
            dir = subject(dir)
        ),
        Refusal::TruncateSpecialFile { file } => format!(
            "{file} is not a regular file, only these have a length",
            file = subject(file)
        ),
        Refusal::SizeTooBig { file, size } => format!(
            "{file} can not have {size} bytes, 9223372036854775807 are the most",
            file = subject(file)
        ),
        Refusal::XattrTooLong { name, len } => {
            format!("attribute '{name}' can not have {len} bytes, 65536 are the most")
        }
        Refusal::XattrExists { file, name } => format!(
            "{file} has an attribute '{name}' already",
            file = subject(file)
        ),
        Refusal::XattrMissing { file, name } => {
            format!("{file} has no attribute '{name}'", file = subject(file))
        }
        Refusal::TooManyXattrs { file } => format!(
            "{file} has too many attributes: their names do not fit a list",
            file = subject(file)
        ),
        Refusal::XattrNameTooLong { len } => {
            format!("the name of an attribute has {len} bytes, 255 are the most")
        }
        Refusal::XattrNameHasNul { name } => {
            format!("'{name}' can not name an attribute: it has a NUL")
        }
        Refusal::XattrNameIsPrefix { name } => {
            format!("'{name}' can not name an attribute: nothing follows the dot")
        }
        Refusal::XattrNamespaceUnknown { name } => format!(
            "there are no attributes like '{name}': names begin with user., trusted. or security."
        ),
        Refusal::XattrNeedsSuperuser { file, name } => format!(
            "attribute '{name}' of {file} can not be set: only a superuser may",
            file = subject(file)
        ),
        Refusal::XattrOnSticky { file, name } => format!(
            "attribute '{name}' of {file} can not be set: only the owner may, of a directory with \
             the sticky bit",
            file = subject(file)
        ),
        Refusal::XattrOnSpecialFile { file, name } => format!(
            "attribute '{name}' of {file} can not be set: only files and directories have \
             attributes of users",
            file = subject(file)
        ),

        // File contents
        Refusal::ContentsOfDirectory { dir, inode } => format!(
            "{dir} ({inode}) is a directory, not a file",
            dir = subject(dir)
        ),
        Refusal::ContentsOfSpecialFile { file, inode } => format!(
            "{file} ({inode}) is no regular file: it has no contents",
            file = subject(file)
        ),
        Refusal::FileTooLong => String::from("a file has at most 9223372036854775807 bytes"),
        Refusal::TooManyExtents { count } => {
            format!("{count} extents in one operation, 1000 are the most: commit them in parts")
        }
        Refusal::ExtentsOverlap { offset } => {
            format!("two extents of one operation overlap at offset {offset}")
        }
        Refusal::InvalidExtent { offset, len, fault } => format!(
            "the extent at offset {offset} ({len} bytes) {}",
            extent(*fault)
        ),
        Refusal::ExtentBeyondAppend { len } => {
            format!("an extent goes beyond the {len} bytes that are appended")
        }
        Refusal::ExtentBeyondFile { size } => {
            format!("an extent goes beyond the {size} bytes of the file")
        }
        Refusal::OverwritesTooMany { limit } => format!(
            "this would overwrite more than {limit} small ranges of the file at once: write it in \
             smaller parts"
        ),
        Refusal::ScansTooMany { limit } => format!(
            "this looks at more than {limit} small ranges of files at once: ask for less, or try \
             again when what was cut off the files has been removed"
        ),
        Refusal::CloneOverlaps => {
            String::from("a range of a file can not be cloned onto a part of itself")
        }
        Refusal::ClonesTooMany => String::from(
            "the range has more than 1000 extents, the most that are cloned at once: ask for it \
             in smaller parts",
        ),
        Refusal::PublishOverDirectory { name } => {
            format!("'{name}' is a directory, which a file does not replace")
        }
        Refusal::PublishNotHeld { inode } => format!(
            "only a file without a name that the session made can be published: inode {inode} \
             does not exist any more"
        ),

        // Chunks and receipts
        Refusal::SessionNotOpen { session } => format!(
            "session {session} is not open: what it had not committed is to be written again in a \
             new one"
        ),
        Refusal::InvalidChunkCount { count } => {
            format!("a range of {count} chunk ids was asked for: 1 to 65536 are possible")
        }
        Refusal::ChunkIdsUsedUp => {
            String::from("all chunk numbers of this part of the namespace are used up")
        }
        Refusal::PoolMissing { pool } => format!("there is no pool {pool}"),
        Refusal::PoolNotWritable { pool, min, hosts } => format!(
            "pool '{pool}' can not be written yet: each of its groups needs disks of {min} hosts, \
             and {}; start dataservers on more hosts, or wait until those that started have been \
             placed",
            known_hosts(hosts)
        ),
        Refusal::TooFewMembers {
            pool,
            pg,
            present,
            min,
            pool_name,
        } => format!(
            "group {pool}.{pg} has {present} members, {min} are needed: start more dataservers of \
             pool '{pool_name}'"
        ),
        Refusal::ChunkOfUnknownPool { pool, chunk } => format!(
            "chunk {chunk} of pool {pool} is of a pool that does not exist: write its bytes again \
             to a new chunk"
        ),
        Refusal::ChunkPendingDeletion { pool, chunk } => format!(
            "chunk {chunk} of pool {pool} was given up and waits for its deletion: write its \
             bytes again to a new chunk"
        ),
        Refusal::InvalidChunkLen { pool, chunk } => format!(
            "chunk {chunk} of pool {pool} is empty or longer than a chunk of this pool can be: \
             write its bytes again to a new chunk"
        ),
        Refusal::ChunkBelowMark { pool, chunk } => format!(
            "chunk {chunk} of pool {pool} is below the mark under which the session said it \
             commits nothing new: write the bytes again to a chunk of its own"
        ),
        Refusal::ChunkOutsideRanges { pool, chunk } => format!(
            "chunk {chunk} of pool {pool} is in no range of the session: write the bytes again to \
             a chunk of its own"
        ),
        Refusal::ChunkCrcDiffers {
            pool,
            chunk,
            crc,
            len,
            committed,
        } => format!(
            "the receipt for chunk {chunk} of pool {pool} says CRC {crc:?} over {len} bytes, \
             committed were bytes with {committed:?}: write them again to another chunk"
        ),
        Refusal::InvalidReceipt { pool, chunk, fault } => format!(
            "the receipt for chunk {chunk} of pool {pool} {}",
            receipt(*fault)
        ),

        // Atomic lists
        Refusal::InList { number, refusal } => in_list(*number, &text(refusal)),
        Refusal::ListTooLong {
            ops,
            expectations,
            limit,
        } => format!(
            "a list has {ops} operations and {expectations} expectations, {limit} of each are the \
             most: make several"
        ),
        Refusal::ListNested => String::from("a list can not be in a list"),
        Refusal::NotAllowedInList => String::from(
            "ranges are not granted in a list, and snapshots neither taken, changed nor \
             scheduled: ask for that by itself",
        ),
        Refusal::ListExaminesTooMany { ops, limit } => format!(
            "the first {ops} operations of the list look at more than {limit} names and \
             directories: make several lists"
        ),
        Refusal::ListChangesTooMany { ops, limit } => format!(
            "the first {ops} operations of the list change more than {limit} records: make \
             several lists"
        ),
        Refusal::InodeChanged { inode } => format!("inode {inode} has changed meanwhile"),
        Refusal::ContentsChanged { inode } => {
            format!("the contents of inode {inode} has changed meanwhile")
        }
        Refusal::NameChanged { name, dir } => {
            format!("'{name}' in directory {dir} has changed meanwhile")
        }
        Refusal::RangeChanged { inode, offset } => {
            format!("inode {inode} from byte {offset} on has changed meanwhile")
        }

        // Locks
        Refusal::InvalidLockRange { start, end } => {
            format!("bytes {start} to {end} can not be locked")
        }
        Refusal::Locked { inode, by } => format!(
            "inode {inode} is locked: process {} of session {} has {}",
            by.held.pid,
            by.holder.0,
            lock(by)
        ),
        Refusal::TooManyLocksOnFile { inode, count } => {
            format!("inode {inode} has {count} locks, 4096 are the most: lock longer ranges")
        }
        Refusal::TooManyLocksInSession { count } => {
            format!("this client has {count} locks, 16384 are the most: give some back")
        }

        // Snapshots and schedules
        Refusal::SnapshotOfRemoved { dir } => {
            format!("directory {dir} was removed", dir = subject(dir))
        }
        Refusal::TooManySnapshots { dir, count } => format!(
            "directory {dir} has {count} snapshots, which are the most: delete some first",
            dir = subject(dir)
        ),
        Refusal::SnapshotExists { dir, name } => format!(
            "directory {dir} has a snapshot '{name}' already",
            dir = subject(dir)
        ),
        Refusal::SnapshotMissing { dir } => format!(
            "directory {dir} has no such snapshot any more",
            dir = subject(dir)
        ),
        Refusal::HasSnapshots { name, count } => format!(
            "directory '{name}' has {count} snapshot{}: delete them first (quarry snapshot \
             delete), or remove it with them (quarry rm -r --snapshots)",
            if *count == 1 { "" } else { "s" }
        ),
        Refusal::HoldMissing { name, hold } => {
            format!("nobody holds snapshot '{name}' as '{hold}'")
        }
        Refusal::InvalidHoldName => String::from("who holds a snapshot is said in 1 to 255 bytes"),
        Refusal::TooManyHolds { name } => {
            format!("snapshot '{name}' is held by 64 already, which are the most")
        }
        Refusal::SnapshotHeld { name, hold } => format!(
            "snapshot '{name}' is held by '{hold}': it can be deleted when that lets it go, or by \
             force after 'quarry snapshot hold --release DIR \"{name}\" \"{hold}\"'"
        ),
        Refusal::SnapshotLockShortened { name } => {
            format!("snapshot '{name}' is locked for longer than that, and no lock is set back")
        }
        Refusal::SnapshotLockTooLong => String::from(
            "a snapshot can be locked for 30 days from now at most: nobody could free its room \
             before; an admin can lock it for longer",
        ),
        Refusal::SnapshotLocked { name, seconds } => format!(
            "snapshot '{name}' is locked for {}: nobody can delete it before",
            time_left(*seconds)
        ),
        Refusal::BackupNeedsAdmin => {
            String::from("only an admin may let the metaservers make backups")
        }
        Refusal::TooManySchedules => {
            String::from("the directory has 16 schedules, which are the most: remove one first")
        }
        Refusal::BackupTargetShared => String::from(
            "another schedule of the directory keeps other backups in the same target, and each \
             would remove those of the other: let both keep the same, or name another target",
        ),
        Refusal::KeepsTooMany {
            keep,
            own,
            others,
            limit,
        } => format!(
            "'{keep}' keeps up to {own} snapshots{}: {limit} are the most that the schedules of a \
             directory can keep",
            kept_by_others(*others)
        ),
        Refusal::ScheduleMissing { number } => format!("the directory has no schedule {number}"),
    }
}

/// The prefix is not repeated, and a quoted one is dropped. A file name at the start of `text` can look like either.
fn in_list(number: usize, text: &str) -> String {
    let position = format!("operation {number} of the list");
    let (prefix, quoted) = (format!("{position}: "), format!("'{position}': "));
    let text = text.strip_prefix(&quoted).unwrap_or(text);
    format!("{prefix}{}", text.strip_prefix(&prefix).unwrap_or(text))
}

fn subject(subject: &Subject) -> String {
    match subject {
        Subject::Named(name) => format!("'{name}'"),
        Subject::Removed(name) => format!("'{name}', which was removed"),
        Subject::Root => "'/'".to_owned(),
        Subject::Unnamed => "a file without a name".to_owned(),
    }
}

fn owner_action(action: OwnerAction) -> &'static str {
    match action {
        OwnerAction::SetAcl => "change the access control lists of",
        OwnerAction::SetOwner => "change the owner or group of",
        OwnerAction::SetMode => "change the mode of",
        OwnerAction::SetTimes => "set the times of",
        OwnerAction::SetUndelete => "set the policy of",
        OwnerAction::TakeSnapshot => "take snapshots of",
        OwnerAction::ChangeSnapshot => "change snapshots of",
        OwnerAction::AddSchedule => "schedule snapshots of",
        OwnerAction::ChangeSchedule => "change schedules of",
    }
}

fn acl(fault: AclFault) -> String {
    let why = match fault {
        AclFault::Version(found) => {
            return format!("access control lists have layout 2 here, not {found}");
        }
        AclFault::TooShort => "it is too short",
        AclFault::Truncated => "its last entry is cut off",
        AclFault::UnknownTag => "an entry is about nobody that is known",
        AclFault::UnknownPermissions => "an entry allows more than reading, writing and executing",
        AclFault::MissingId => "an entry names nobody",
        AclFault::OutOfOrder => "its entries are not in order, or there twice",
        AclFault::MissingClass => "owner, group and others must be in it",
        AclFault::MissingMask => "it names somebody and has no mask",
    };
    format!("this is no access control list: {why}")
}

fn extent(fault: ExtentFault) -> String {
    match fault {
        ExtentFault::Empty => "is empty".to_owned(),
        ExtentFault::CrossesWindow => "crosses a multiple of 64 MiB: send it as two".to_owned(),
        ExtentFault::InlineLen(len) => {
            format!("has {len} bytes in it: as many as it is long are needed, 256 at most")
        }
        ExtentFault::ReceiptMissing => "names a receipt that was not sent".to_owned(),
        ExtentFault::BeyondReceipt(len) => {
            format!("ends beyond the {len} bytes that the receipt of its chunk confirms")
        }
    }
}

fn receipt(fault: ReceiptFault) -> String {
    match fault {
        ReceiptFault::TooManyMacs(count) => format!("has {count} MACs"),
        ReceiptFault::MissingMac(disk) => format!("lacks disk {disk}'s word"),
        ReceiptFault::InvalidMac(disk) => format!("has a MAC that disk {disk} did not make"),
    }
}

fn verb(want: AccessMask) -> &'static str {
    match want {
        AccessMask::READ => "read",
        AccessMask::WRITE => "write",
        AccessMask::SEARCH => "search",
        _ => "change the names in",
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
        LockKind::Ranges if end == END => format!("all from byte {start} on ({mode})"),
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
        _ => format!(", and the other schedules of the directory {count}"),
    }
}
