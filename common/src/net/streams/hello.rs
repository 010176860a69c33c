//! The message in which each end of a connection announces its version, from [`Revision::V2`] on.
//!
//! [`Revision::V2`]: crate::wire::Revision::V2

use crate::codec;
use crate::error::{Code, Error, Result};
use crate::net::process_limits::ProcessLimits;
use crate::time::Nanos;
use crate::version::Build;
use crate::wire::origin::Origin;
use quinn::RecvStream;
use serde::{Deserialize, Serialize};

/// The limit on an encoded hello, including the fields that later releases append.
const HELLO_LEN_MAX: usize = 1_024;

/// The limit on the length of a version, which is shown to operators.
const VERSION_LEN_MAX: usize = 64;

/// A peer's version, clock and limits. Receivers ignore trailing bytes, so later releases can append fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::net) struct Hello {
    pub(in crate::net) build: Build,
    /// The sender's wall clock.
    pub(in crate::net) clock: Nanos,
    pub(in crate::net) limits: ProcessLimits,
    /// A dialer appends this from release 0.4.0 on.
    #[serde(skip)]
    pub(in crate::net) origin: Option<Origin>,
}

impl Hello {
    pub(in crate::net) fn now() -> Hello {
        Hello {
            build: Build::current(),
            clock: Nanos::now(),
            limits: ProcessLimits::current(),
            origin: None,
        }
    }

    pub(in crate::net) fn encode(&self) -> Vec<u8> {
        let mut bytes = codec::encode(self);
        bytes.extend(self.origin.iter().flat_map(codec::encode));
        bytes
    }

    fn decode(bytes: &[u8]) -> Result<Hello> {
        let (mut hello, rest) = codec::decode_prefix::<Hello>("the peer's version", bytes)?;
        let version = &hello.build.version;
        if version.len() > VERSION_LEN_MAX || !version.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Error::malformed("the peer announced an invalid version"));
        }
        let origin = codec::decode_prefix::<Origin>("the peer's origin", rest);
        hello.origin = origin.ok().map(|(origin, _newer)| origin.printable());
        Ok(hello)
    }

    /// Reads the rest of a stream.
    pub(in crate::net) async fn read(stream: &mut RecvStream) -> Result<Hello> {
        let bytes = stream.read_to_end(HELLO_LEN_MAX).await.map_err(|error| {
            let text = format!("the peer did not announce its version ({error})");
            Error::new(Code::Unreachable, text)
        })?;
        Hello::decode(&bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(version: &str) -> Hello {
        let build = Build {
            version: version.to_owned(),
            ..Build::first_release()
        };
        Hello {
            build,
            clock: Nanos(3),
            limits: ProcessLimits {
                socket_buffer_len: 7,
                open_files_max: 8,
            },
            origin: None,
        }
    }

    #[test]
    fn golden_bytes_decode_with_and_without_newer_fields() {
        let golden = b"\x050.2.0\x01\x01\x06\x07\x08";
        assert_eq!(hello("0.2.0").encode(), golden);
        let longer = [&golden[..], b"more"].concat();
        assert_eq!(Hello::decode(&longer), Ok(hello("0.2.0")));
    }

    #[test]
    fn the_origin_follows_the_released_fields_and_is_made_printable() {
        let golden = b"\x050.4.0\x01\x01\x06\x07\x08\x09\x03a\x1bb\x02cp\x2a";
        let mut hello = Hello::decode(golden).unwrap();
        let origin = hello.origin.as_mut().unwrap();
        assert_eq!(
            (&*origin.machine, &*origin.program, origin.pid),
            ("a?b", "cp", 42)
        );
        origin.machine = "a\x1bb".to_owned();
        assert_eq!(hello.encode(), golden);
    }

    #[test]
    fn a_version_that_cannot_be_shown_is_refused() {
        for version in ["\x1b[2J", &"9".repeat(VERSION_LEN_MAX + 1)] {
            assert!(Hello::decode(&hello(version).encode()).is_err());
        }
    }
}
