//! The error type that is shared between crates and sent over the wire.
//!
//! A [`Code`] identifies the failure and is stable on the wire. Its [`Kind`] tells the caller how to react.
//! The text is for people and names the object and the remedy. Inside a crate, operations use small error
//! enums and convert them to [`Error`] at the crate boundary.

use crate::ids::ServerAddress;
use serde::{Deserialize, Serialize};
use std::fmt;

/// How a caller should react to an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// Report this Linux errno to the user.
    Posix(i32),
    /// Retry the same request later or at another server.
    Retry,
    /// Fetch the cluster map and try again.
    Refresh,
    /// The caller lost its lease, epoch or session, and must start over.
    Fenced,
    /// The replica is corrupt: report it and do not use it again.
    Corrupt,
    /// This disk is full. Other disks may have space.
    NoSpace,
    /// No server can serve the request at the moment.
    Unavailable,
    /// The peer violated the protocol, and the stream is closed.
    Malformed,
    /// An internal error in Quarry.
    Bug,
}

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal => $kind:expr,)*) => {
        /// Identifies a failure. A code's number never changes its meaning.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        #[serde(into = "u16", from = "u16")]
        #[repr(u16)]
        pub enum Code { $($(#[$doc])* $name = $number,)* }

        impl Code {
            /// Every code, for tests and documents.
            pub const ALL: &'static [Code] = &[$(Code::$name,)*];

            /// How a caller should react.
            pub fn kind(self) -> Kind {
                match self { $(Code::$name => $kind,)* }
            }
        }

        impl From<u16> for Code {
            /// Codes from a newer release become `Unknown`, which is shown with its text and never retried.
            fn from(number: u16) -> Code {
                match number { $($number => Code::$name,)* _ => Code::Unknown }
            }
        }
    };
}

impl From<Code> for u16 {
    fn from(code: Code) -> u16 {
        code as u16
    }
}

codes! {
    /// EPERM.
    NotPermitted = 1 => Kind::Posix(1),
    /// ENOENT.
    NotFound = 2 => Kind::Posix(2),
    /// EIO: no replica of the data can be read.
    Io = 5 => Kind::Posix(5),
    /// E2BIG.
    TooBig = 7 => Kind::Posix(7),
    /// EACCES.
    AccessDenied = 13 => Kind::Posix(13),
    /// EBUSY.
    Busy = 16 => Kind::Posix(16),
    /// EEXIST.
    Exists = 17 => Kind::Posix(17),
    /// EXDEV.
    CrossDevice = 18 => Kind::Posix(18),
    /// ENOTDIR.
    NotDirectory = 20 => Kind::Posix(20),
    /// EISDIR.
    IsDirectory = 21 => Kind::Posix(21),
    /// EINVAL.
    Invalid = 22 => Kind::Posix(22),
    /// ENFILE: the client or the cluster has reached its limit of open or unnamed files.
    TooManyOpenFiles = 23 => Kind::Posix(23),
    /// EFBIG.
    FileTooBig = 27 => Kind::Posix(27),
    /// ENOSPC: the whole cluster is full.
    ClusterFull = 28 => Kind::Posix(28),
    /// EROFS.
    ReadOnly = 30 => Kind::Posix(30),
    /// EMLINK.
    TooManyLinks = 31 => Kind::Posix(31),
    /// ERANGE.
    OutOfRange = 34 => Kind::Posix(34),
    /// EDEADLK: waiting for the lock would deadlock.
    Deadlock = 35 => Kind::Posix(35),
    /// ENAMETOOLONG.
    NameTooLong = 36 => Kind::Posix(36),
    /// ENOLCK: too many locks.
    TooManyLocks = 37 => Kind::Posix(37),
    /// ENOTEMPTY.
    NotEmpty = 39 => Kind::Posix(39),
    /// ELOOP.
    TooManySymlinks = 40 => Kind::Posix(40),
    /// ENODATA: no such extended attribute.
    NoAttribute = 61 => Kind::Posix(61),
    /// EUSERS: the certificate has reached its limit of sessions, and none of them is ending.
    TooManySessions = 87 => Kind::Posix(87),
    /// EOPNOTSUPP.
    NotSupported = 95 => Kind::Posix(95),
    /// ESTALE: the inode is gone.
    Stale = 116 => Kind::Posix(116),
    /// EDQUOT: a directory's quota of bytes would be exceeded. See also [`Code::FileQuotaExceeded`].
    QuotaExceeded = 122 => Kind::Posix(122),

    /// The server is overloaded or not ready yet. It did not execute the request.
    Overloaded = 1000 => Kind::Retry,
    /// This metaserver is not the leader. [`leader_named`](crate::wire::meta::leader_named) returns the
    /// redirect.
    NotLeader = 1001 => Kind::Retry,
    /// A backfilling member does not have the chunk yet, or the members have not confirmed it yet.
    NotYet = 1002 => Kind::Retry,
    /// A pool has too few disks for a write.
    TooFewDisks = 1003 => Kind::Retry,
    /// The connection broke or timed out before the reply. The request may have been executed.
    Disconnected = 1004 => Kind::Retry,
    /// An expectation of an atomic list did not hold.
    Changed = 1005 => Kind::Retry,
    /// The chunk has reached its flush limit. Seal it and continue in a new chunk.
    FlushesUsedUp = 1006 => Kind::Retry,
    /// The metaserver cannot reach a dataserver at its advertised address.
    NotReached = 1007 => Kind::Retry,
    /// Another owner holds a conflicting lock.
    Locked = 1008 => Kind::Retry,

    /// The caller's cluster map is older than the server's.
    OldMap = 2000 => Kind::Refresh,
    /// The disk is neither a member nor a holder of the placement group.
    NotMember = 2001 => Kind::Refresh,
    /// The receipt is not from the placement group's current epoch.
    OldReceipt = 2002 => Kind::Refresh,

    /// The session is unknown or has ended. Uncommitted data must be written again.
    SessionLost = 3000 => Kind::Fenced,
    /// The dataserver has no write lease from the metaservers.
    NoLease = 3001 => Kind::Fenced,
    /// The disk has seen this chunk id before, or the id is below its session's low-water mark.
    ChunkUsed = 3002 => Kind::Fenced,
    /// The capability does not allow the operation, or has expired.
    BadCapability = 3003 => Kind::Fenced,
    /// No key verifies the receipt, or its chunk is outside the session's ranges.
    BadReceipt = 3004 => Kind::Fenced,
    /// The request number was already used for a different request.
    NumberReused = 3005 => Kind::Fenced,
    /// The certificate is revoked, or its role may not perform the operation.
    WrongRole = 3006 => Kind::Fenced,
    /// A mutation may or may not have been applied: its session was lost or its deadline passed before a
    /// reply arrived.
    UnknownOutcome = 3007 => Kind::Fenced,

    /// Stored bytes do not match their checksum.
    ChecksumMismatch = 4000 => Kind::Corrupt,
    /// A chunk that should be on this disk is missing.
    ChunkMissing = 4001 => Kind::Corrupt,
    /// A disk failed an operation and was taken out of service.
    DiskFailed = 4002 => Kind::Corrupt,

    /// This disk is full.
    DiskFull = 5000 => Kind::NoSpace,

    /// No server could be reached.
    Unreachable = 6000 => Kind::Unavailable,
    /// The server is stopping.
    Stopping = 6001 => Kind::Unavailable,
    /// A different server, or something that is not a Quarry server, responds at the address.
    OtherServer = 6002 => Kind::Unavailable,

    /// A message cannot be decoded, is too long, or violates the protocol.
    Malformed = 7000 => Kind::Malformed,
    /// Data arrived with a wrong checksum.
    DamagedOnTheWay = 7001 => Kind::Malformed,
    /// The format or protocol is newer than this program supports.
    TooNew = 7002 => Kind::Malformed,

    /// The configuration or identity is invalid. The text says what to change.
    Configuration = 8000 => Kind::Posix(22),
    /// EDQUOT: a directory's quota of files would be exceeded.
    FileQuotaExceeded = 8001 => Kind::Posix(122),

    /// An internal error in Quarry.
    Bug = 9000 => Kind::Bug,
    /// A code from a newer release.
    Unknown = 9001 => Kind::Bug,
}

impl Code {
    /// Whether a quota of bytes or of files would be exceeded.
    pub fn is_quota(self) -> bool {
        matches!(self, Code::QuotaExceeded | Code::FileQuotaExceeded)
    }
}

/// The result type used across crates.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error code, a message for people, and an optional cause.
///
/// The source is for logs; it does not travel over the wire.
#[derive(Serialize, Deserialize)]
pub struct Error {
    /// Identifies the failure. Programs should match on this, not on the text.
    pub code: Code,
    /// The object, the cause and the next step, without a trailing full stop.
    pub text: String,
    /// The local cause. Read it through [`std::error::Error::source`].
    #[serde(skip)]
    pub source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

/// The payload of a `NotLeader` error.
///
/// It is stored in [`Error::source`], because callers build `Error` with struct literals and a new
/// field would break them. It is not a cause: `clone` keeps it, and the cause chain omits it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("leader redirect")]
pub(crate) struct Redirect {
    /// `None` if the metaserver knows of no leader.
    pub(crate) leader: Option<ServerAddress>,
}

impl Error {
    /// An error without a source.
    pub fn new(code: Code, text: impl Into<String>) -> Error {
        Error {
            code,
            text: text.into(),
            source: None,
        }
    }

    /// Attaches a cause.
    pub fn with_source(
        mut self,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Error {
        self.source = Some(source.into());
        self
    }

    /// Prefixes the text with the operation or path, as in `put a to /b: disk is full`. A prefix that is
    /// already present is not repeated, and a quoted one loses its quotes.
    pub fn context(mut self, doing: impl fmt::Display) -> Error {
        let quoted = format!("'{doing}': ");
        if self.text.starts_with(&quoted) {
            self.text.drain(..quoted.len());
        }
        let doing = format!("{doing}: ");
        if !self.text.starts_with(&doing) {
            self.text.insert_str(0, &doing);
        }
        self
    }

    /// How a caller should react.
    pub fn kind(&self) -> Kind {
        self.code.kind()
    }

    /// The Linux errno that a mount or a program should report; `EIO` if POSIX has no equivalent.
    pub fn errno(&self) -> i32 {
        match self.kind() {
            Kind::Posix(errno) => errno,
            Kind::NoSpace => 28,
            Kind::Retry | Kind::Refresh | Kind::Unavailable => 11,
            Kind::Fenced | Kind::Corrupt | Kind::Malformed | Kind::Bug => 5,
        }
    }

    /// An error with [`Code::Bug`].
    pub fn bug(text: impl Into<String>) -> Error {
        Error::new(Code::Bug, text)
    }

    /// An error with [`Code::Malformed`].
    pub fn malformed(text: impl Into<String>) -> Error {
        Error::new(Code::Malformed, text)
    }

    pub(crate) fn redirect(&self) -> Option<&Redirect> {
        self.source.as_ref()?.downcast_ref()
    }
}

impl Clone for Error {
    /// The source cannot be cloned, so its message is appended to the text unless the text already contains
    /// it.
    fn clone(&self) -> Error {
        if let Some(redirect) = self.redirect() {
            return Error::new(self.code, self.text.clone()).with_source(redirect.clone());
        }
        let cause = self.source.as_ref().map(ToString::to_string);
        let text = match cause.filter(|cause| !self.text.contains(cause)) {
            Some(cause) => format!("{}: {cause}", self.text),
            None => self.text.clone(),
        };
        Error::new(self.code, text)
    }
}

impl PartialEq for Error {
    /// Compares code and text.
    fn eq(&self, other: &Error) -> bool {
        self.code == other.code && self.text == other.text
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.code, self.text)?;
        match &self.source {
            Some(source) => write!(f, " ({source:?})"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.source
            .as_deref()
            .filter(|source| !source.is::<Redirect>())
            .map(|source| source as &(dyn std::error::Error + 'static))
    }
}

impl From<Error> for std::io::Error {
    fn from(error: Error) -> std::io::Error {
        let kind = std::io::Error::from_raw_os_error(error.errno()).kind();
        std::io::Error::new(kind, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn a_context_is_not_repeated() {
        let error = Error::new(Code::DiskFull, "disk is full").context("/b");
        assert_eq!(error.clone().context("/b"), error);
        assert_eq!(error.context("put a").text, "put a: /b: disk is full");
        let error = Error::new(Code::NotFound, "'/b': not there").context("/b");
        assert_eq!(error.text, "/b: not there");
        for text in ["cannot be read", "cannot be read: denied"] {
            let error = Error::new(Code::Io, text).with_source("denied");
            assert_eq!(error.clone().text, "cannot be read: denied");
        }
    }

    #[test]
    fn codes_read_back_as_themselves_and_unknown_ones_are_not_retried() {
        for code in Code::ALL {
            assert_eq!(Code::from(u16::from(*code)), *code);
        }
        assert_eq!(Code::from(65_535).kind(), Kind::Bug);
    }

    /// Number, name and kind of each code. Codes may be added, but never changed.
    const PINNED: &str = "
        1 NotPermitted Posix(1)
        2 NotFound Posix(2)
        5 Io Posix(5)
        7 TooBig Posix(7)
        13 AccessDenied Posix(13)
        16 Busy Posix(16)
        17 Exists Posix(17)
        18 CrossDevice Posix(18)
        20 NotDirectory Posix(20)
        21 IsDirectory Posix(21)
        22 Invalid Posix(22)
        23 TooManyOpenFiles Posix(23)
        27 FileTooBig Posix(27)
        28 ClusterFull Posix(28)
        30 ReadOnly Posix(30)
        31 TooManyLinks Posix(31)
        34 OutOfRange Posix(34)
        35 Deadlock Posix(35)
        36 NameTooLong Posix(36)
        37 TooManyLocks Posix(37)
        39 NotEmpty Posix(39)
        40 TooManySymlinks Posix(40)
        61 NoAttribute Posix(61)
        87 TooManySessions Posix(87)
        95 NotSupported Posix(95)
        116 Stale Posix(116)
        122 QuotaExceeded Posix(122)
        1000 Overloaded Retry
        1001 NotLeader Retry
        1002 NotYet Retry
        1003 TooFewDisks Retry
        1004 Disconnected Retry
        1005 Changed Retry
        1006 FlushesUsedUp Retry
        1007 NotReached Retry
        1008 Locked Retry
        2000 OldMap Refresh
        2001 NotMember Refresh
        2002 OldReceipt Refresh
        3000 SessionLost Fenced
        3001 NoLease Fenced
        3002 ChunkUsed Fenced
        3003 BadCapability Fenced
        3004 BadReceipt Fenced
        3005 NumberReused Fenced
        3006 WrongRole Fenced
        3007 UnknownOutcome Fenced
        4000 ChecksumMismatch Corrupt
        4001 ChunkMissing Corrupt
        4002 DiskFailed Corrupt
        5000 DiskFull NoSpace
        6000 Unreachable Unavailable
        6001 Stopping Unavailable
        6002 OtherServer Unavailable
        7000 Malformed Malformed
        7001 DamagedOnTheWay Malformed
        7002 TooNew Malformed
        8000 Configuration Posix(22)
        8001 FileQuotaExceeded Posix(122)
        9000 Bug Bug
        9001 Unknown Bug
    ";

    #[test]
    fn a_code_never_changes_its_number_nor_its_kind() {
        let now = Code::ALL.iter().map(|code| {
            let line = format!("{} {code:?} {:?}", u16::from(*code), code.kind());
            (line, codec::encode(code))
        });
        let pinned = PINNED
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty());
        let pinned = pinned.map(|line| {
            let number: u16 = line.split(' ').next().unwrap().parse().unwrap();
            (line.to_owned(), codec::encode(&number))
        });
        assert_eq!(now.collect::<Vec<_>>(), pinned.collect::<Vec<_>>());
    }

    #[test]
    fn a_posix_code_is_its_errno() {
        for code in Code::ALL {
            if let (Kind::Posix(errno), true) = (code.kind(), u16::from(*code) < 1000) {
                assert_eq!(errno, i32::from(u16::from(*code)));
            }
        }
    }
}
