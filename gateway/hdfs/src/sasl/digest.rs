//! The server side of DIGEST-MD5 (RFC 2831).
//!
//! Hadoop sends a token's identifier as the user name and uses its password as the password, both in base64.

use super::digest_layer::{Algorithm, layer};
use super::{Layer, Protection};
use crate::error::{Class, Result};
use aws_lc_rs::constant_time;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use std::collections::HashMap;

/// The limit of the RFC.
const RESPONSE_LEN_MAX: usize = 4_096;

/// The challenge for one connection.
#[derive(Debug)]
pub(crate) struct DigestChallenge {
    nonce: String,
    levels: Vec<Protection>,
}

impl DigestChallenge {
    pub fn new(random: u128, allowed: &[Protection]) -> DigestChallenge {
        DigestChallenge {
            nonce: format!("{random:032x}"),
            levels: Protection::ALL
                .into_iter()
                .filter(|level| allowed.contains(level))
                .collect(),
        }
    }

    pub fn to_bytes(&self, realm: &str) -> Vec<u8> {
        let qop: Vec<_> = self.levels.iter().map(|level| level.qop()).collect();
        let nonce = &self.nonce;
        let qop = qop.join(",");
        let ciphers = if self.levels.contains(&Protection::Privacy) {
            r#"cipher="3des,rc4","#
        } else {
            ""
        };
        format!(r#"realm="{realm}",nonce="{nonce}",qop="{qop}",charset=utf-8,{ciphers}algorithm=md5-sess"#).into_bytes()
    }

    /// Parses a response, and checks that it answers this challenge.
    pub fn parse_response(&self, bytes: &[u8]) -> Result<DigestResponse> {
        let parse = || {
            let text = std::str::from_utf8(bytes).ok();
            let mut fields = directives(text.filter(|text| text.len() <= RESPONSE_LEN_MAX)?)?;
            let is_acceptable = *fields.get("nonce")? == self.nonce
                && fields.get("nc")? == "00000001"
                && fields
                    .get("authzid")
                    .is_none_or(|id| Some(id) == fields.get("username"));
            let qop = fields.get("qop").map_or("auth", String::as_str);
            let protection = *self.levels.iter().find(|level| level.qop() == qop)?;
            let algorithm = match (protection, fields.get("cipher").map(String::as_str)) {
                (Protection::Privacy, Some("3des")) => Some(Algorithm::TripleDes),
                (Protection::Privacy, Some("rc4")) => Some(Algorithm::Rc4),
                (Protection::Privacy, _) => return None,
                _ => None,
            };
            is_acceptable.then_some(DigestResponse {
                protection,
                algorithm,
                authzid: fields.remove("authzid"),
                username: fields.remove("username")?,
                realm: fields.remove("realm").unwrap_or_default(),
                nonce: fields.remove("nonce")?,
                client_nonce: fields.remove("cnonce")?,
                uri: fields.remove("digest-uri")?,
                digest: fields.remove("response")?,
            })
        };
        parse().ok_or_else(|| {
            Class::Sasl.error(format!(
                "invalid DIGEST-MD5 response: the gateway requires the protection {}",
                Protection::list(&self.levels)
            ))
        })
    }
}

/// Parses `name=value` pairs between commas. A value may be quoted, and no name may repeat.
fn directives(text: &str) -> Option<HashMap<String, String>> {
    let is_separator = |c: char| c == ',' || c.is_ascii_whitespace();
    let mut found = HashMap::new();
    let mut rest = text.trim_start_matches(is_separator);
    while !rest.is_empty() {
        let (name, after) = rest.split_once('=')?;
        let after = after.trim_start();
        let (value, after) = match after.strip_prefix('"') {
            Some(quoted) => unquote(quoted)?,
            None => {
                let (value, after) = after.split_once(',').unwrap_or((after, ""));
                (value.trim_end().to_owned(), after)
            }
        };
        let name = name.trim_end().to_ascii_lowercase();
        if found.insert(name, value).is_some() {
            return None;
        }
        rest = after.trim_start_matches(is_separator);
    }
    Some(found)
}

/// Returns the value up to the closing quote, and what follows that.
fn unquote(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        match chars.next()? {
            '"' => return Some((value, chars.as_str())),
            '\\' => value.push(chars.next()?),
            other => value.push(other),
        }
    }
}

fn md5_of(parts: &[&[u8]]) -> [u8; 16] {
    Md5::digest(parts.join(&b':')).into()
}

fn hex_md5_of(parts: &[&[u8]]) -> String {
    format!("{:032x}", u128::from_be_bytes(md5_of(parts)))
}

/// The result of a successful login.
pub(crate) struct Verified {
    /// Shows the client that the server knows the password too.
    pub proof: String,
    pub layer: Option<Layer>,
}

/// A client's answer to a [`DigestChallenge`].
#[derive(Debug)]
pub(crate) struct DigestResponse {
    pub protection: Protection,
    algorithm: Option<Algorithm>,
    pub username: String,
    /// Java repeats the user name here on data connections.
    authzid: Option<String>,
    realm: String,
    nonce: String,
    client_nonce: String,
    uri: String,
    digest: String,
}

impl DigestResponse {
    /// Returns the identifier of the token that the client claims to have.
    pub fn identifier(&self) -> Option<Vec<u8>> {
        STANDARD.decode(&self.username).ok()
    }

    /// Checks that the client knows this token password.
    pub fn verify(&self, password: &[u8]) -> Option<Verified> {
        let password = STANDARD.encode(password);
        let is_protected = self.protection != Protection::Authentication;
        Some(Verified {
            proof: self.verify_text(&password)?,
            layer: is_protected.then(|| layer(&self.session_secret(&password), self.algorithm)),
        })
    }

    fn verify_text(&self, password: &str) -> Option<String> {
        let expected = self.compute(password, "AUTHENTICATE");
        constant_time::verify_slices_are_equal(expected.as_bytes(), self.digest.as_bytes()).ok()?;
        Some(format!("rspauth={}", self.compute(password, "")))
    }

    /// H(A1) of the RFC.
    fn session_secret(&self, password: &str) -> [u8; 16] {
        let secret = md5_of(&[self.username.as_str(), &self.realm, password].map(str::as_bytes));
        let mut parts = vec![&secret, self.nonce.as_bytes(), self.client_nonce.as_bytes()];
        parts.extend(self.authzid.as_deref().map(str::as_bytes));
        md5_of(&parts)
    }

    fn compute(&self, password: &str, method: &str) -> String {
        let nonce = self.nonce.as_bytes();
        let client_nonce = self.client_nonce.as_bytes();
        let session = format!(
            "{:032x}",
            u128::from_be_bytes(self.session_secret(password))
        );
        let request = match self.protection {
            Protection::Authentication => hex_md5_of(&[method.as_bytes(), self.uri.as_bytes()]),
            _ => hex_md5_of(&[method.as_bytes(), self.uri.as_bytes(), &[b'0'; 32]]),
        };
        hex_md5_of(&[
            session.as_bytes(),
            nonce,
            b"00000001",
            client_nonce,
            self.protection.qop().as_bytes(),
            request.as_bytes(),
        ])
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Answers a challenge as a client with this token does.
    pub fn respond(challenge: &[u8], identifier: &[u8], password: &[u8]) -> Vec<u8> {
        let fields = directives(std::str::from_utf8(challenge).unwrap()).unwrap();
        let response = DigestResponse {
            protection: Protection::Authentication,
            algorithm: None,
            authzid: None,
            username: STANDARD.encode(identifier),
            realm: fields["realm"].clone(),
            nonce: fields["nonce"].clone(),
            client_nonce: "c".to_owned(),
            uri: "/default".to_owned(),
            digest: String::new(),
        };
        let digest = response.compute(&STANDARD.encode(password), "AUTHENTICATE");
        format!(
            r#"username="{}", realm="{}", nonce="{}", cnonce="c", nc=00000001, qop=auth, digest-uri="/default", response={digest}"#,
            response.username, response.realm, response.nonce
        )
        .into_bytes()
    }

    /// The example in section 4 of RFC 2831.
    const EXAMPLE: &str = r#"charset=utf-8,username="chris",realm="elwood.innosoft.com",nonce="OA6MG9tEQGm2hh",nc=00000001,cnonce="OA6MHXh6VqTrRk",digest-uri="imap/elwood.innosoft.com",response=d388dad90d4bbd760a152321f2143af7,qop=auth"#;

    fn example_challenge() -> DigestChallenge {
        DigestChallenge {
            nonce: "OA6MG9tEQGm2hh".to_owned(),
            levels: vec![Protection::Authentication],
        }
    }

    #[test]
    fn the_example_of_the_rfc_verifies() {
        let response = example_challenge().parse_response(EXAMPLE.as_bytes());
        let response = response.unwrap();
        assert_eq!(
            response.verify_text("secret").unwrap(),
            "rspauth=ea40f60335c427b5527b84dbabcdfffd"
        );
        assert_eq!(response.verify_text("Secret"), None);
    }

    #[test]
    fn replays_and_unsupported_options_are_refused() {
        let replayed = DigestChallenge::new(1, &Protection::ALL).parse_response(EXAMPLE.as_bytes());
        let private = DigestChallenge {
            levels: vec![Protection::Privacy],
            ..example_challenge()
        };
        assert!(private.parse_response(EXAMPLE.as_bytes()).is_err());
        assert!(replayed.is_err());
        for tail in ["-conf", ",authzid=root", ",username=root", ",x=\"open"] {
            let text = format!("{EXAMPLE}{tail}");
            let parsed = example_challenge().parse_response(text.as_bytes());
            assert!(parsed.is_err(), "{tail}");
        }
    }

    proptest! {
        #[test]
        fn quoted_values_round_trip(value in "[a-c\"\\\\,= é]{0,20}") {
            let quoted = value.replace('\\', "\\\\").replace('"', "\\\"");
            let found = directives(&format!("A=\"{quoted}\" , b=1")).unwrap();
            prop_assert_eq!(&found["a"], &value);
            prop_assert_eq!(&found["b"], "1");
        }

        #[test]
        fn a_damaged_response_never_verifies_another_password(at in 0..EXAMPLE.len(), junk in "[a\"\\\\,= é]{0,8}") {
            let text = format!("{}{junk}{}", &EXAMPLE[..at], &EXAMPLE[at + 1..]);
            let response = example_challenge().parse_response(text.as_bytes()).ok();
            prop_assert_eq!(response.and_then(|response| response.verify_text("other")), None);
        }
    }
}
