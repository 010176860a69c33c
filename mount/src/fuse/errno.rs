//! Maps errors to the errno values that programs see.

use fuser::Errno;
use quarry_common::error::{Code, Error, Kind};
use std::sync::Once;

/// The result of a FUSE request.
pub type FsResult<T> = Result<T, FsError>;

/// Why a FUSE request failed.
#[derive(Debug)]
pub enum FsError {
    /// An error from the cluster.
    Cluster(Error),
    /// An error raised by the mount itself, as an errno.
    Refused(Errno),
}

impl From<Error> for FsError {
    fn from(error: Error) -> FsError {
        FsError::Cluster(error)
    }
}

impl From<Errno> for FsError {
    fn from(errno: Errno) -> FsError {
        FsError::Refused(errno)
    }
}

impl FsError {
    /// Whether its errno is `ESTALE`.
    pub fn is_stale(&self) -> bool {
        match self {
            FsError::Cluster(error) => error.kind() == Kind::Posix(libc::ESTALE),
            FsError::Refused(errno) => errno.code() == libc::ESTALE,
        }
    }

    /// The errno for the program. `doing` names the operation in the log.
    pub fn errno(&self, doing: &'static str) -> Errno {
        match self {
            FsError::Cluster(error) => of(doing, error),
            FsError::Refused(errno) => *errno,
        }
    }
}

/// Maps an error to an errno. Errors without a POSIX equivalent become `EIO`, and only the log has
/// their details.
///
/// Never returns `EAGAIN`: programs give up or spin on it, and the client library has already
/// retried.
fn of(doing: &'static str, error: &Error) -> Errno {
    let errno = match error.kind() {
        _ if error.code == Code::WrongRole => {
            // The certificate was revoked, so every later request fails in the same way.
            static LOGGED: Once = Once::new();
            LOGGED.call_once(|| {
                tracing::error!("all calls fail with EACCES until this is mounted again: {error}");
            });
            libc::EACCES
        }
        // An unusable client file is not the program's fault.
        Kind::Posix(_) if error.code == Code::Configuration => libc::EIO,
        Kind::Posix(errno) => errno,
        Kind::NoSpace => libc::ENOSPC,
        Kind::Retry
        | Kind::Refresh
        | Kind::Unavailable
        | Kind::Fenced
        | Kind::Corrupt
        | Kind::Malformed
        | Kind::Bug => libc::EIO,
    };
    match errno {
        libc::EIO | libc::ENOSPC => tracing::warn!("{doing}: {error}"),
        // The errno does not say which limit was reached.
        libc::ENFILE | libc::EUSERS | libc::ENOLCK | libc::EMLINK | libc::EDQUOT => {
            tracing::warn!("{doing}: {error}");
        }
        _ => tracing::debug!("{doing}: {error}"),
    }
    Errno::from_i32(errno)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revoked_certificate_denies_access() {
        let revoked = Error::new(Code::WrongRole, "the certificate was revoked");
        assert_eq!(of("test", &revoked).code(), libc::EACCES);
    }

    #[test]
    fn no_error_becomes_eagain() {
        for code in Code::ALL {
            let errno = of("test", &Error::new(*code, "text")).code();
            assert_ne!(errno, libc::EAGAIN, "{code:?}");
            if let (Kind::Posix(own), true) = (code.kind(), u16::from(*code) < 1000) {
                assert_eq!(errno, own, "{code:?}");
            }
        }
    }
}
