//! Join tokens: all that a new server needs to find its cluster and ask for an identity, as one line of text.
//!
//! ```text
//! "quarry-join-" | base64url(version 1 | metaservers | certificate | private key | CA certificate | CRC-32)
//! ```
//!
//! The certificate has the role `join` and the id `SCOPE-RANDOM`, so the CA's signature covers the scope.

use super::certificate::Identity;
use super::name::{PeerName, Role};
use super::verify::text_of;
use super::{Authority, JOIN_VALID};
use crate::codec;
use crate::error::{Code, Error, Result};
use crate::ids::ServerId;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use std::str::FromStr;
use std::sync::Arc;
use std::time::SystemTime;

const PREFIX: &str = "quarry-join-";
const VERSION: u8 = 1;

/// The limit on a token's text. One with five metaservers has about 1,500 characters.
const TEXT_LEN_MAX: usize = 16 << 10;

/// The scope of a token that can enrol either kind of server.
const ANY: &str = "any";

/// A client machine has the role of a user.
fn scope_of(role: Role) -> &'static str {
    match role {
        Role::User => "machine",
        _ => role.as_str(),
    }
}

/// The advice for a token that cannot be used.
pub const NEW_TOKEN_ADVICE: &str = "create a new one with 'quarry cluster join-token'";

/// A single-use credential that enrols one server.
#[derive(Clone, Debug)]
pub struct JoinToken {
    /// The metaservers when the token was created.
    pub metaservers: Vec<(ServerId, String)>,
    /// A short-lived identity with the role `join`.
    pub identity: Arc<Identity>,
}

#[derive(Serialize, Deserialize)]
struct Fields {
    metaservers: Vec<(ServerId, String)>,
    certificate: Vec<u8>,
    key: Vec<u8>,
    authority: Vec<u8>,
}

impl JoinToken {
    /// Creates a token for a server of `role`, or of either role, that is valid for [`JOIN_VALID`].
    ///
    /// # Errors
    /// As [`Authority::issue`].
    pub fn create(
        authority: &Authority,
        metaservers: Vec<(ServerId, String)>,
        role: Option<Role>,
        now: SystemTime,
    ) -> Result<JoinToken> {
        let id = format!(
            "{}-{:032x}",
            role.map_or(ANY, scope_of),
            rand::random::<u128>()
        );
        let name = PeerName::new(authority.cluster(), Role::Join, id)?;
        Ok(JoinToken {
            metaservers,
            identity: Arc::new(authority.issue(&name, JOIN_VALID, now)?),
        })
    }

    /// The token as text. It contains a private key.
    pub fn to_text(&self) -> String {
        let fields = Fields {
            metaservers: self.metaservers.clone(),
            certificate: self.identity.certificate().to_vec(),
            key: self.identity.key_der(),
            authority: self.identity.authority().to_vec(),
        };
        let mut bytes = codec::encode_record(VERSION, &fields);
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Checks that the token with this certificate may enrol a server of `role` at `now`.
    ///
    /// # Errors
    /// `NotPermitted` if it has expired or is for the other role.
    pub fn check(credential: &super::Credential, role: Role, now: SystemTime) -> Result<()> {
        let scope = credential.name.id().split('-').next().unwrap_or_default();
        let (wanted, advice) = match role {
            Role::User => (
                scope_of(role),
                "create a new one with 'quarry machine token NAME'",
            ),
            _ => (role.as_str(), NEW_TOKEN_ADVICE),
        };
        let text = if scope != wanted && (scope != ANY || role == Role::User) {
            let scope = if scope == ANY { "server" } else { scope };
            format!("the join token is for a {scope}, not a {wanted}: {advice}")
        } else if let Ok(ago) = now.duration_since(credential.not_after) {
            format!(
                "the join token expired {} ago: {advice}; if it is less than an hour old, \
                 correct the clock of this machine or of the metaservers",
                text_of(ago)
            )
        } else {
            return Ok(());
        };
        Err(Error::new(Code::NotPermitted, text))
    }
}

impl FromStr for JoinToken {
    type Err = Error;

    /// Ignores white space, quotes and a byte order mark, which copying and saving add.
    fn from_str(text: &str) -> Result<JoinToken> {
        let invalid = |why: &str| {
            let text = format!(
                "invalid join token: {why}; pass the whole output of 'quarry cluster join-token' or 'quarry machine add'"
            );
            Error::new(Code::Invalid, text)
        };
        if text.len() > TEXT_LEN_MAX {
            return Err(invalid("it is too long"));
        }
        let is_noise = |letter: char| letter.is_whitespace() || "\u{feff}\"'".contains(letter);
        let text = text.replace(is_noise, "");
        let encoded = text.strip_prefix(PREFIX);
        let encoded =
            encoded.ok_or_else(|| invalid(&format!("it does not start with '{PREFIX}'")))?;
        let bytes = URL_SAFE_NO_PAD.decode(encoded).unwrap_or_default();
        let body = match bytes.split_last_chunk() {
            Some((body, crc))
                if !body.is_empty() && crc32fast::hash(body).to_le_bytes() == *crc =>
            {
                body
            }
            _ => return Err(invalid("it is incomplete or was changed")),
        };
        let (fields, _) = codec::decode_record::<Fields>("the join token", VERSION, body)?;
        let pem = [
            ("CERTIFICATE", &fields.certificate),
            ("PRIVATE KEY", &fields.key),
            ("CERTIFICATE", &fields.authority),
        ]
        .map(|(label, der)| {
            format!(
                "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
                STANDARD.encode(der)
            )
        });
        let identity = Identity::from_pem(&pem.concat()).map_err(|error| invalid(&error.text))?;
        if identity.name().role != Role::Join || fields.metaservers.is_empty() {
            return Err(invalid("it has no join certificate or no metaserver"));
        }
        Ok(JoinToken {
            metaservers: fields.metaservers,
            identity: Arc::new(identity),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ClusterId;

    fn token(role: Option<Role>) -> JoinToken {
        let now = SystemTime::now();
        let authority = Authority::create(ClusterId([1; 16]), now).unwrap();
        let metaservers = vec![(ServerId(2), "meta-2:7410".to_owned())];
        JoinToken::create(&authority, metaservers, role, now).unwrap()
    }

    #[test]
    fn a_token_survives_wrapping_quotes_and_windows_editors() {
        let token = token(None);
        let text = token.to_text();
        let (start, end) = text.split_at(80);
        for typed in [text.clone(), format!("\u{feff}\"{start}\r\n  {end}\"\r\n")] {
            let parsed: JoinToken = typed.parse().unwrap();
            assert_eq!(parsed.metaservers, token.metaservers);
            assert_eq!(parsed.identity.credential(), token.identity.credential());
        }
    }

    #[test]
    fn a_cut_or_changed_token_is_refused() {
        let text = token(None).to_text();
        let mut changed = text.clone();
        changed.replace_range(30..31, if &text[30..31] == "A" { "B" } else { "A" });
        for bad in [
            "",
            PREFIX,
            &text[1..],
            &text[..text.len() - 4],
            &changed,
            &text.repeat(20),
        ] {
            assert_eq!(bad.parse::<JoinToken>().unwrap_err().code, Code::Invalid);
        }
    }

    #[test]
    fn a_token_is_good_for_an_hour_and_for_its_role() {
        let now = SystemTime::now();
        let allows = |token: &JoinToken, role, at| {
            JoinToken::check(token.identity.credential(), role, at).is_ok()
        };
        let (any, limited) = (token(None), token(Some(Role::Dataserver)));
        assert!(allows(&any, Role::Metaserver, now + JOIN_VALID / 2));
        assert!(!allows(&any, Role::Metaserver, now + JOIN_VALID * 2));
        assert!(allows(&limited, Role::Dataserver, now));
        assert!(!allows(&limited, Role::Metaserver, now));
    }
}
