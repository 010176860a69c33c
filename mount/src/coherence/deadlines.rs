//! Every deadline and interval of cache coherence, with its reason. The TTLs are in [`super::ttl`].
//!
//! The kernel reports neither when it has applied a reply nor what a blocked thread waits for. So most of these break a
//! possible deadlock.

use std::time::Duration;

/// How long an acknowledgement waits for a dentry or a size that a local call holds. That call may be waiting for another
/// mount, which waits for this one. It must be well below the 1.2 s after which the leader closes a silent stream.
pub const ACKNOWLEDGEMENT: Duration = Duration::from_millis(500);

/// The time within which a caller has applied the reply to a lookup, even on a busy machine.
pub const REPLY_GRACE: Duration = Duration::from_millis(500);

/// The time that the caller of a rename gets to apply its reply, before a lookup that would fail beside it continues.
pub const RENAME_REPLY: Duration = Duration::from_millis(100);

/// The age at which a read or write is taken to be stalled, so that an invalidation no longer waits for its pages.
pub const SLOW_REQUEST: Duration = Duration::from_millis(200);

/// The time after which a notification is taken to be blocked by the last page of a write, which may be locked.
pub const LOCKED_PAGE: Duration = Duration::from_millis(30);

/// How long a probe waits for the file's lock, whose holder may be waiting for the probe. The kernel is taken to have
/// applied the sizes that it was sent before this time.
pub const FILE_LOCK: Duration = Duration::from_millis(50);

/// How long a growth waits for proof that a local truncation has returned. That may first need two rounds of a probe
/// without the lock, because the first one still allows for earlier replies.
pub const TRUNCATION_REPLY: Duration = FILE_LOCK.saturating_mul(3);

/// How long a probe keeps the file's lock, and a call waits for a probe or for the mount's own lookup of a moved directory.
/// Their paths lead through the root, which may be locked or in a shard that is down.
pub const PROBE: Duration = Duration::from_secs(2);

/// The pause before the mount checks again for something that the kernel does not report.
pub const RECHECK: Duration = Duration::from_millis(2);

/// The longest wait for a notification on which no name or data depends.
pub const COURTESY: Duration = Duration::from_millis(20);

/// The longest wait for the removal of a dentry by a caller that may itself hold the directory's lock.
pub const LOCKED_DIRECTORY: Duration = Duration::from_millis(5);

/// How long a change of a directory, or a late invalidation, keeps the kernel from caching dentries.
pub const RECENT_CHANGE: Duration = Duration::from_secs(5);

/// A directory that must be listed again within this time is being changed by other clients.
pub const RELISTING: Duration = Duration::from_secs(3);

/// How soon the mount notices a new invalidation stream, or too many cached inodes. A listing can add tens of thousands of
/// inodes in this time.
pub const HOUSEKEEPING: Duration = Duration::from_millis(100);

/// How long a read waits for a new stream from a leader that answers. It exceeds the client's longest pause before one.
pub const NEW_STREAM: Duration = Duration::from_millis(1_500);

/// How often open files are polled without a stream, so that they show a change within a second.
pub const POLL_INTERVAL: Duration = Duration::from_millis(900);

/// How long the poll of one file may delay those of the others.
pub const POLL: Duration = Duration::from_secs(5);
