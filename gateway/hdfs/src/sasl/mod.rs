//! The SASL mechanisms' shared parts: levels of protection, DIGEST-MD5, and streams of wrapped messages.

pub(crate) mod digest;
mod digest_layer;
pub(crate) mod stream;

use quarry_common::{Code, Error, typed};
use std::str::FromStr;
use std::{fmt, io};

/// The protection of a connection after its login, named as in `hadoop.rpc.protection`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protection {
    /// None.
    Authentication,
    /// Messages are signed.
    Integrity,
    /// Messages are encrypted.
    Privacy,
}

impl Protection {
    /// The strongest comes first, because some clients take the first that is offered.
    pub(crate) const ALL: [Protection; 3] = [Self::Privacy, Self::Integrity, Self::Authentication];

    /// The name in DIGEST-MD5.
    pub(crate) fn qop(self) -> &'static str {
        ["auth", "auth-int", "auth-conf"][self as usize]
    }

    /// The bit in the GSSAPI mechanism (RFC 4752).
    pub(crate) fn bit(self) -> u8 {
        1 << self as u8
    }

    /// Formats levels as Hadoop's settings list them, the strongest first.
    #[doc(hidden)]
    pub fn list(levels: &[Protection]) -> String {
        let listed = Self::ALL.iter().filter(|level| levels.contains(level));
        listed
            .map(Protection::to_string)
            .collect::<Vec<_>>()
            .join(",")
    }
}

impl fmt::Display for Protection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["authentication", "integrity", "privacy"][*self as usize])
    }
}

impl FromStr for Protection {
    type Err = Error;

    fn from_str(text: &str) -> Result<Protection, Error> {
        let text = typed::clean(text).to_ascii_lowercase();
        let found = Self::ALL
            .into_iter()
            .find(|level| level.to_string() == text);
        found.ok_or_else(|| {
            Error::new(
                Code::Configuration,
                format!(
                    "invalid protection '{text}': expected authentication, integrity or privacy"
                ),
            )
        })
    }
}

/// Wraps or unwraps the messages of one direction, in order.
pub(crate) type Transform = Box<dyn FnMut(&[u8]) -> io::Result<Vec<u8>> + Send + Sync>;

/// A negotiated security layer.
pub(crate) struct Layer {
    pub wrap: Transform,
    pub unwrap: Transform,
}

/// An error that ends a connection, and that the operator should see.
pub(crate) fn rejected(text: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, text.to_string())
}
