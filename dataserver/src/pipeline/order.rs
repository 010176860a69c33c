//! The order in which a pipeline visits the members of its placement group.
//!
//! The members form a ring in the order of the map. The writer chooses the head, and the head chooses the direction.
//! Unless that gives the order of the map, each forwarded request or stream header starts with a marker and the head's
//! disk id, little-endian.

use quarry_common::ids::{DiskId, ServerId};
use quarry_common::sync::lock;
use quarry_common::wire::Revision;
use quarry_common::{Code, Error, Result};
use serde::{Serialize, Serializer};
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The markers of the two directions. Every message starts with a variable-length integer of 32 bits, and none of those
/// starts with these bytes.
const FORWARD: u8 = 254;
const BACKWARD: u8 = 253;

/// How long a broken link counts, unless a probe shows earlier that it works. Finding it again fails one attempt to write.
const BROKEN_FOR: Duration = Duration::from_secs(600);

/// An order other than that of the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Order {
    /// The first member.
    pub head: DiskId,
    /// Whether each member sends to the one before it in the ring.
    pub is_backward: bool,
}

impl Order {
    /// Rearranges the members of the map. They stay as they are if the head is not among them.
    pub fn apply(self, members: &mut [DiskId]) {
        if let Some(at) = members.iter().position(|member| *member == self.head) {
            members.rotate_left(at);
            if self.is_backward {
                members[1..].reverse();
            }
        }
    }
}

/// The dataservers that this one has failed to reach.
#[derive(Default)]
pub(crate) struct BrokenLinks(Mutex<HashMap<ServerId, Instant>>);

impl BrokenLinks {
    /// Records that a dataserver did not answer.
    pub fn handle_failure(&self, to: ServerId) {
        lock(&self.0).insert(to, Instant::now());
    }

    /// Records that a dataserver has answered a probe.
    pub fn handle_success(&self, to: ServerId) {
        lock(&self.0).remove(&to);
    }

    /// Whether a head should send to the member before it rather than to the one after it. If both links have failed, it
    /// takes the one whose failure is older, so that retries try both.
    pub fn prefers(&self, before: ServerId, after: ServerId) -> bool {
        let failures = lock(&self.0);
        let failed_at = |to| failures.get(&to).filter(|at| at.elapsed() < BROKEN_FOR);
        failed_at(before) < failed_at(after)
    }
}

/// A forwarded message with its optional prefix.
pub(super) struct Forwarded<T> {
    order: Option<Order>,
    message: T,
}

impl<T> Forwarded<T> {
    /// Fails with `NotMember` if the receiver does not know the order, as it would itself answer a client.
    pub fn new(order: Option<Order>, receiver: Revision, message: T) -> Result<Self> {
        let (needed, release) = match order {
            Some(order) if order.is_backward => (Revision::V6, "0.6.0"),
            Some(_) => (Revision::V5, "0.5.0"),
            None => (Revision::V1, "0.1.0"),
        };
        if receiver < needed {
            let text = format!(
                "a dataserver before release {release} cannot follow this order of the pipeline"
            );
            return Err(Error::new(Code::NotMember, text));
        }
        Ok(Forwarded { order, message })
    }
}

impl<T: Serialize> Serialize for Forwarded<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Some(Order { head, is_backward }) = self.order else {
            return self.message.serialize(serializer);
        };
        let marker = if is_backward { BACKWARD } else { FORWARD };
        (marker, head.0.to_le_bytes(), &self.message).serialize(serializer)
    }
}

/// Separates the order from the encoded message. A truncated prefix stays, so that decoding the message fails.
pub(crate) fn split(bytes: &[u8]) -> (Option<Order>, &[u8]) {
    match bytes.split_first_chunk::<5>() {
        Some(([marker @ (FORWARD | BACKWARD), disk @ ..], message)) => {
            let order = Order {
                head: DiskId(u32::from_le_bytes(*disk)),
                is_backward: *marker == BACKWARD,
            };
            (Some(order), message)
        }
        _ => (None, bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::codec::encode;

    #[test]
    fn the_prefix_keeps_its_bytes_and_never_reaches_an_earlier_release() {
        for (is_backward, marker, since, before) in [
            (false, 254, Revision::V5, Revision::V4),
            (true, 253, Revision::V6, Revision::V5),
        ] {
            let head = DiskId(0x0102);
            let order = Some(Order { head, is_backward });
            let prefixed = encode(&Forwarded::new(order, since, 7u32).unwrap());
            assert_eq!(prefixed, [marker, 2, 1, 0, 0, 7]);
            assert_eq!(split(&prefixed), (order, &[7][..]));
            assert!(Forwarded::new(order, before, 7u32).is_err());
        }
        let plain = encode(&Forwarded::new(None, Revision::V4, u32::MAX).unwrap());
        assert_eq!(split(&plain), (None, &encode(&u32::MAX)[..]));
    }

    #[test]
    fn heads_and_directions_give_every_order_of_three_members() {
        let mut all = std::collections::BTreeSet::new();
        for head in [1, 2, 3].map(DiskId) {
            for is_backward in [false, true] {
                let mut members = [1, 2, 3].map(DiskId);
                Order { head, is_backward }.apply(&mut members);
                assert_eq!(members[0], head);
                all.insert(members);
            }
        }
        assert_eq!(all.len(), 6);
    }
}
