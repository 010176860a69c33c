//! Names the user for whom a gateway or a multi-user mount sends a request or a stream header.
//!
//! From revision 4 on, such a message may start with the byte 255 and a little-endian uid. The uid selects a share of
//! the dataserver's queues, and grants no rights.

use crate::ids::Uid;
use crate::wire::Revision;
use serde::{Serialize, Serializer};

/// Every message starts with a variable-length integer, and none of those starts with this byte.
const MARKER: u8 = 255;

/// A message with its optional prefix.
#[derive(Debug)]
pub struct OnBehalf<'a, T> {
    user: Option<Uid>,
    message: &'a T,
}

impl<'a, T> OnBehalf<'a, T> {
    /// Omits the user if a receiver of that revision could not decode it.
    pub fn new(user: Option<Uid>, revision: Revision, message: &'a T) -> Self {
        let user = user.filter(|_| revision >= Revision::V4);
        OnBehalf { user, message }
    }
}

impl<T: Serialize> Serialize for OnBehalf<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.user {
            Some(uid) => (MARKER, uid.0.to_le_bytes(), self.message).serialize(serializer),
            None => self.message.serialize(serializer),
        }
    }
}

/// Separates the user from the encoded message. A truncated prefix stays, so that decoding the message fails.
pub fn split(bytes: &[u8]) -> (Option<Uid>, &[u8]) {
    match bytes.split_first_chunk::<5>() {
        Some(([MARKER, uid @ ..], message)) => (Some(Uid(u32::from_le_bytes(*uid))), message),
        _ => (None, bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{decode, encode};

    #[test]
    fn the_prefix_is_unambiguous_and_never_reaches_older_servers() {
        let user = Some(Uid(1_000));
        for message in [0, 255, u64::MAX] {
            let plain = encode(&message);
            assert_eq!(encode(&OnBehalf::new(user, Revision::V3, &message)), plain);
            assert_eq!(split(&plain), (None, &plain[..]));
            let prefixed = encode(&OnBehalf::new(user, Revision::V4, &message));
            assert_eq!(prefixed[..5], [255, 232, 3, 0, 0]);
            assert_eq!(split(&prefixed), (user, &plain[..]));
            assert!(decode::<u64>("a test", split(&prefixed[..4]).1).is_err());
        }
    }
}
