//! Tells the later hops of a pipeline which member the writer chose as its head.
//!
//! The members form a ring in the order of the map. If a pipeline does not start at the first, each forwarded request or
//! stream header starts with the byte 254 and the head's disk id, little-endian. This needs protocol revision 5.

use quarry_common::ids::DiskId;
use quarry_common::wire::Revision;
use quarry_common::{Code, Error, Result};
use serde::{Serialize, Serializer};

/// Every message starts with a variable-length integer of 32 bits, and none of those starts with this byte.
const MARKER: u8 = 254;

/// A forwarded message with its optional prefix.
pub(super) struct Forwarded<T> {
    head: Option<DiskId>,
    message: T,
}

impl<T> Forwarded<T> {
    /// Fails with `NotMember` if the receiver knows only the map's order, as it would itself answer a client.
    pub fn new(head: Option<DiskId>, receiver: Revision, message: T) -> Result<Self> {
        if head.is_some() && receiver < Revision::V5 {
            let text =
                "a dataserver before release 0.5.0 needs the pipeline in the order of the map";
            return Err(Error::new(Code::NotMember, text));
        }
        Ok(Forwarded { head, message })
    }
}

impl<T: Serialize> Serialize for Forwarded<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.head {
            Some(disk) => (MARKER, disk.0.to_le_bytes(), &self.message).serialize(serializer),
            None => self.message.serialize(serializer),
        }
    }
}

/// Separates the head from the encoded message. A truncated prefix stays, so that decoding the message fails.
pub(crate) fn split(bytes: &[u8]) -> (Option<DiskId>, &[u8]) {
    match bytes.split_first_chunk::<5>() {
        Some(([MARKER, disk @ ..], message)) => (Some(DiskId(u32::from_le_bytes(*disk))), message),
        _ => (None, bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::codec::encode;

    #[test]
    fn the_prefix_keeps_its_bytes_and_never_reaches_an_earlier_release() {
        let head = Some(DiskId(0x0102));
        let rotated = encode(&Forwarded::new(head, Revision::V5, 7u32).unwrap());
        assert_eq!(rotated, [254, 2, 1, 0, 0, 7]);
        assert_eq!(split(&rotated), (head, &[7][..]));
        let plain = encode(&Forwarded::new(None, Revision::V4, u32::MAX).unwrap());
        assert_eq!(split(&plain), (None, &encode(&u32::MAX)[..]));
        assert!(Forwarded::new(head, Revision::V4, 7u32).is_err());
    }
}
