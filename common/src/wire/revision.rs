//! Revisions of the wire protocol, negotiated per connection with TLS ALPN.
//!
//! bincode does not evolve schemas: a receiver rejects trailing bytes and unknown variants. A sender
//! may therefore extend a message only if the receiver has announced that it can decode the result.

/// The revision of the wire protocol that both ends of a connection speak.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Revision {
    /// The first release.
    V1,
    /// Release 0.2.0: both ends announce their version, a `NotLeader` reply carries the leader's address as a field,
    /// and the metaservers accept the requests from [`AdminOp::Servers`](super::meta::AdminOp::Servers) on.
    V2,
    /// Release 0.3.0: further variants of the messages.
    V3,
    /// Release 0.4.0: further variants of the messages.
    V4,
    /// Release 0.5.0: further variants of the messages.
    V5,
    /// Release 0.6.0: further variants of the messages.
    V6,
}

impl Revision {
    /// The newest revision that this build speaks.
    pub const LATEST: Revision = Revision::V6;

    const NEWEST_FIRST: [Revision; 6] = [
        Revision::V6,
        Revision::V5,
        Revision::V4,
        Revision::V3,
        Revision::V2,
        Revision::V1,
    ];

    /// The ALPN protocol id of this revision.
    pub const fn alpn(self) -> &'static [u8] {
        match self {
            Revision::V1 => b"quarry/1",
            Revision::V2 => b"quarry/2",
            Revision::V3 => b"quarry/3",
            Revision::V4 => b"quarry/4",
            Revision::V5 => b"quarry/5",
            Revision::V6 => b"quarry/6",
        }
    }

    /// The ALPN ids of this revision and all older ones, most preferred first.
    pub(crate) fn alpn_offer(self) -> Vec<Vec<u8>> {
        Revision::NEWEST_FIRST
            .into_iter()
            .filter(|revision| *revision <= self)
            .map(|revision| revision.alpn().to_vec())
            .collect()
    }

    pub(crate) fn from_alpn(id: &[u8]) -> Option<Revision> {
        Revision::NEWEST_FIRST
            .into_iter()
            .find(|revision| revision.alpn() == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alpn_ids_never_change() {
        assert_eq!(Revision::V1.alpn_offer(), [b"quarry/1"]);
        assert_eq!(Revision::V2.alpn_offer(), [b"quarry/2", b"quarry/1"]);
        assert_eq!(Revision::from_alpn(b"quarry/2"), Some(Revision::V2));
        assert_eq!(Revision::from_alpn(b"quarry/3"), Some(Revision::V3));
        assert_eq!(Revision::from_alpn(b"quarry/4"), Some(Revision::V4));
        assert_eq!(Revision::from_alpn(b"quarry/5"), Some(Revision::V5));
        assert_eq!(Revision::from_alpn(b"quarry/6"), Some(Revision::V6));
        assert_eq!(Revision::from_alpn(b"h3"), None);
    }
}
