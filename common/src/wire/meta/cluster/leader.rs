//! Leader redirects: how a metaserver that is not the leader points the caller to the one that is.
//!
//! From [`Revision::V2`] on, a [`MetaAnswer`] with the error `NotLeader` is followed by the redirect:
//!
//! ```text
//! MetaAnswer | Option<ServerAddress>     (None: the metaserver knows of no leader)
//! ```
//!
//! [`Revision::V1`] peers reject trailing bytes and parse the leader out of the error's text. That
//! text is therefore part of the wire format and must not be reworded. A metaserver that knows
//! why no leader can be elected appends the reason to the text that names no leader.

use crate::codec;
use crate::error::{Code, Error, Redirect, Result};
use crate::ids::{ServerAddress, ServerId};
use crate::wire::Revision;
use crate::wire::meta::MetaAnswer;

/// The error for a request that only the leader can serve, with a redirect to `leader` if it is known.
pub fn not_leader(leader: Option<(ServerId, &str)>) -> Error {
    let text = match leader {
        Some((id, address)) => {
            format!("this one does not lead; it takes metaserver {id} at {address} for the leader")
        }
        None => "this one does not lead, and nobody is known to: try again".to_owned(),
    };
    let leader = leader.map(ServerAddress::from);
    Error::new(Code::NotLeader, text).with_source(Redirect { leader })
}

/// The separator between the text that names no leader and the reason.
const BECAUSE: &str = "; ";

/// The `NotLeader` error of a metaserver that knows why no leader can be elected. `reason` must not contain
/// "metaserver N at", which [`Revision::V1`] peers would take for a redirect.
pub fn no_leader_because(reason: &str) -> Error {
    let mut error = not_leader(None);
    error.text.extend([BECAUSE, reason]);
    error
}

/// The reason in an error from [`no_leader_because`], for people to read.
pub fn no_leader_reason(error: &Error) -> Option<&str> {
    let rest = error.text.strip_prefix(&not_leader(None).text)?;
    rest.strip_prefix(BECAUSE)
}

/// The leader that a `NotLeader` error redirects to; `None` if it names none, and for any other error.
pub fn leader_named(error: &Error) -> Option<(ServerId, &str)> {
    if error.code != Code::NotLeader {
        return None;
    }
    match error.redirect() {
        Some(redirect) => {
            let leader = redirect.leader.as_ref()?;
            Some((leader.server, &leader.address))
        }
        None => parse_v1_redirect(&error.text),
    }
}

/// The fallback for metaservers that speak only [`Revision::V1`] and send no redirect field.
fn parse_v1_redirect(text: &str) -> Option<(ServerId, &str)> {
    let (_, after) = text.rsplit_once("metaserver ")?;
    let mut words = after.split(' ');
    let id = words.next()?.parse().ok().map(ServerId)?;
    let address = words
        .next()
        .filter(|word| *word == "at")
        .and(words.next())?;
    Some((id, address))
}

impl MetaAnswer {
    /// Encodes the reply for a connection that negotiated `revision`.
    pub fn encode(&self, revision: Revision) -> Vec<u8> {
        match &self.result {
            Err(error) if error.code == Code::NotLeader && revision >= Revision::V2 => {
                codec::encode(&(self, leader_named(error).map(ServerAddress::from)))
            }
            // The first release does not know these codes, and would report an I/O error.
            Err(error) if error.code.is_quota() && revision == Revision::V1 => {
                codec::encode(&MetaAnswer {
                    result: Err(Error::new(Code::ClusterFull, error.text.clone())),
                    ..self.clone()
                })
            }
            _ => codec::encode(self),
        }
    }

    /// Decodes a reply of any revision. [`leader_named`] returns the redirect in its error.
    ///
    /// # Errors
    /// `Malformed` if the bytes are not exactly one reply.
    pub fn decode(bytes: &[u8]) -> Result<MetaAnswer> {
        const WHAT: &str = "a metaserver reply";
        let (mut answer, rest) = codec::decode_prefix::<MetaAnswer>(WHAT, bytes)?;
        match &mut answer.result {
            Err(error) if error.code == Code::NotLeader && !rest.is_empty() => {
                let leader = codec::decode("a leader redirect", rest)?;
                error.source = Some(Box::new(Redirect { leader }));
            }
            _ => codec::expect_end(WHAT, rest)?,
        }
        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, Version};
    use crate::wire::meta::MetaReply;

    const LEADER: Option<(ServerId, &str)> = Some((ServerId(13), "meta-13:7410"));
    const SENTENCE: &str =
        "this one does not lead; it takes metaserver 13 at meta-13:7410 for the leader";
    const NO_LEADER: &str = "this one does not lead, and nobody is known to: try again";

    #[test]
    fn a_client_of_the_first_release_sees_an_exceeded_quota_as_a_full_cluster() {
        for code in [Code::QuotaExceeded, Code::FileQuotaExceeded] {
            let sent = MetaAnswer {
                version: Version(1),
                epoch: Epoch(1),
                result: Err(Error::new(code, "text")),
                watched: None,
            };
            for (revision, seen) in [(Revision::V1, Code::ClusterFull), (Revision::V2, code)] {
                let received = MetaAnswer::decode(&sent.encode(revision)).unwrap();
                assert_eq!(received.result, Err(Error::new(seen, "text")));
            }
        }
    }

    /// A verbatim copy of the parser in the first release. Do not change it.
    fn released_leader_named(error: &Error) -> Option<(ServerId, &str)> {
        if error.code != Code::NotLeader {
            return None;
        }
        let (_, after) = error.text.rsplit_once("metaserver ")?;
        let mut words = after.split(' ');
        let id = words.next()?.parse().ok().map(ServerId)?;
        let address = words
            .next()
            .filter(|word| *word == "at")
            .and(words.next())?;
        Some((id, address))
    }

    fn answer(result: Result<MetaReply>) -> MetaAnswer {
        MetaAnswer {
            version: Version(1),
            epoch: Epoch(2),
            result,
            watched: None,
        }
    }

    #[test]
    fn the_reason_for_having_no_leader_arrives_and_is_no_redirect() {
        let reason = "the round trip from metaserver 1 to metaserver 2 takes 900 ms";
        for revision in [Revision::V1, Revision::V2] {
            let bytes = answer(Err(no_leader_because(reason))).encode(revision);
            let error = MetaAnswer::decode(&bytes).unwrap().result.unwrap_err();
            assert_eq!(no_leader_reason(&error), Some(reason));
            assert_eq!(leader_named(&error), None);
            assert_eq!(released_leader_named(&error), None);
        }
        assert_eq!(no_leader_reason(&not_leader(None)), None);
        assert_eq!(no_leader_reason(&not_leader(LEADER)), None);
    }

    /// The bytes that a metaserver of the first release sends.
    fn released_bytes(text: &str) -> Vec<u8> {
        let head = [1, 2, 1, 251, 0xe9, 0x03, text.len() as u8];
        [&head, text.as_bytes(), &[0]].concat()
    }

    fn received(bytes: &[u8]) -> Error {
        MetaAnswer::decode(bytes).unwrap().result.unwrap_err()
    }

    #[test]
    fn released_peers_get_the_released_bytes_and_find_the_leader() {
        for (leader, text) in [(LEADER, SENTENCE), (None, NO_LEADER)] {
            let bytes = answer(Err(not_leader(leader))).encode(Revision::V1);
            assert_eq!(bytes, released_bytes(text));
            let decoded: MetaAnswer = codec::decode("a reply", &bytes).unwrap();
            assert_eq!(released_leader_named(&decoded.result.unwrap_err()), leader);
        }
    }

    #[test]
    fn redirects_of_released_metaservers_are_followed() {
        for (leader, text) in [(LEADER, SENTENCE), (None, NO_LEADER)] {
            let error = received(&released_bytes(text));
            assert_eq!(leader_named(&error), leader);
            assert_eq!(leader_named(&error.context("metaserver 2")), leader);
        }
    }

    #[test]
    fn revision_2_appends_the_redirect() {
        let cases = [
            (LEADER, SENTENCE, &b"\x01\x0d\x0cmeta-13:7410"[..]),
            (None, NO_LEADER, &[0]),
        ];
        for (leader, text, field) in cases {
            let bytes = answer(Err(not_leader(leader))).encode(Revision::V2);
            assert_eq!(bytes, [&released_bytes(text), field].concat());
        }
    }

    #[test]
    fn the_text_is_not_parsed_if_the_field_is_present() {
        for leader in [LEADER, None] {
            let mut sent = not_leader(leader);
            sent.text = "ask metaserver 9 at elsewhere:1".to_owned();
            let error = received(&answer(Err(sent)).encode(Revision::V2));
            assert_eq!(leader_named(&error), leader);
            assert_eq!(leader_named(&error.clone().context("put a")), leader);
        }
    }

    #[test]
    fn a_redirect_is_not_reported_as_a_cause() {
        let error = not_leader(LEADER);
        assert_eq!(error.clone().text, SENTENCE);
        assert!(std::error::Error::source(&error).is_none());
    }

    #[test]
    fn only_not_leader_errors_redirect() {
        assert_eq!(leader_named(&not_leader(LEADER)), LEADER);
        assert_eq!(leader_named(&not_leader(None)), None);
        let busy = Error::new(Code::Overloaded, "metaserver 13 at meta-13:7410 is busy");
        assert_eq!(leader_named(&busy), None);
        for result in [Ok(MetaReply::Noted), Err(busy)] {
            let answer = answer(result);
            let bytes = answer.encode(Revision::V2);
            assert_eq!(bytes, codec::encode(&answer));
            assert_eq!(MetaAnswer::decode(&bytes), Ok(answer));
        }
    }

    #[test]
    fn other_trailing_bytes_are_rejected() {
        let cases = [
            (Ok(MetaReply::Noted), Revision::V2, 0),
            (Err(not_leader(LEADER)), Revision::V2, 0),
            // A truncated redirect.
            (Err(not_leader(LEADER)), Revision::V1, 1),
        ];
        for (result, revision, extra) in cases {
            let mut bytes = answer(result).encode(revision);
            bytes.push(extra);
            let error = MetaAnswer::decode(&bytes).unwrap_err();
            assert_eq!(error.code, Code::Malformed, "{error}");
        }
    }
}
