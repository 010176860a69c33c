//! Delegation tokens, and the files from which Hadoop reads them.
//!
//! A token's password is the leader's MAC of its identifier, which changes when the owner is revoked.
//! Only a renewable token also has a record in the cluster.

use super::writable::{put_bytes, put_number, take_number, take_text};
use crate::proto::Token;
use quarry_client::Client;
use quarry_common::time::{Nanos, rounded};
use quarry_common::{Code, Error, Result};
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

/// The default lifetime of a delegation token, which is also the longest one in HDFS.
pub const TOKEN_LIFETIME: Duration = Duration::from_secs(7 * 86_400);

/// The longest lifetime of a delegation token.
pub const TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(365 * 86_400);

const KIND: &str = "HDFS_DELEGATION_TOKEN";

/// The first byte of an identifier. That of a block token differs.
pub(super) const VERSION: u8 = 0;

/// The longest owner or renewer. It keeps the SASL response within the 4,096 bytes that Java allows.
pub(super) const NAME_LEN_MAX: usize = 512;

/// The public part of a token, in the layout that Hadoop's tools can print.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identifier {
    pub owner: String,
    pub renewer: String,
    /// The service that impersonated the owner, or empty.
    pub real_user: String,
    /// Whether the token needs a record, which may expire before `expires_at`.
    pub is_renewable: bool,
    /// Milliseconds since 1970.
    pub issued_at: i64,
    pub expires_at: i64,
    pub serial: i32,
}

pub(super) fn millis(time: Nanos) -> i64 {
    time.0 / 1_000_000
}

impl Identifier {
    pub fn new(owner: &str, renewer: &str, expires_at: i64) -> Identifier {
        Identifier {
            owner: owner.to_owned(),
            renewer: renewer.to_owned(),
            real_user: String::new(),
            is_renewable: false,
            issued_at: millis(Nanos::now()),
            expires_at,
            serial: rand::random_range(1..=i32::MAX),
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        for name in [&self.owner, &self.renewer, &self.real_user] {
            put_bytes(&mut out, name.as_bytes());
        }
        // In HDFS, the last number is the id of a master key.
        for number in [
            self.issued_at,
            self.expires_at,
            self.serial.into(),
            self.is_renewable.into(),
        ] {
            put_number(&mut out, number);
        }
        out
    }

    /// Accepts only what [`Identifier::encode`] produces.
    pub fn decode(bytes: &[u8]) -> Option<Identifier> {
        let input = &mut bytes.get(1..)?;
        let mut name = || take_text(input).filter(|name| name.len() <= NAME_LEN_MAX);
        let owner = name()?.to_owned();
        let renewer = name()?.to_owned();
        let real_user = name()?.to_owned();
        let identifier = Identifier {
            owner,
            renewer,
            real_user,
            issued_at: take_number(input)?,
            expires_at: take_number(input)?,
            serial: take_number(input)?.try_into().ok()?,
            is_renewable: take_number(input)? == 1,
        };
        let is_consistent = identifier.is_renewable || identifier.real_user.is_empty();
        (is_consistent && identifier.encode() == bytes).then_some(identifier)
    }

    pub fn expiry(&self) -> Nanos {
        Nanos(self.expires_at.saturating_mul(1_000_000))
    }

    /// Asks the leader for the password that the token has now.
    pub async fn password(&self, client: &Client) -> Result<[u8; 32]> {
        let message = [KIND.as_bytes(), &self.encode()].concat();
        Box::pin(client.sign_for_user(&self.owner, &message)).await
    }
}

/// A bearer secret with which a Hadoop client acts as a Quarry user, at any gateway of the cluster.
///
/// It is valid until it expires, or until its user is revoked or removed.
#[derive(Clone)]
pub struct DelegationToken {
    pub(super) identifier: Identifier,
    pub(super) password: [u8; 32],
}

impl DelegationToken {
    /// Issues a token for `user`. No gateway has to run.
    ///
    /// # Errors
    /// `Invalid` for a lifetime of less than a second or more than [`TOKEN_LIFETIME_MAX`]; `NotPermitted` unless the
    /// user of `client` is `user`, a gateway or an admin; `NotFound` for an unknown user.
    pub async fn issue(client: &Client, user: &str, lifetime: Duration) -> Result<DelegationToken> {
        if !(Duration::from_secs(1)..=TOKEN_LIFETIME_MAX).contains(&lifetime) {
            let text = format!(
                "invalid token lifetime: expected between 1 second and {}",
                rounded(TOKEN_LIFETIME_MAX)
            );
            return Err(Error::new(Code::Invalid, text));
        }
        let expires_at = millis(Nanos::now()) + lifetime.as_millis() as i64;
        DelegationToken::sign(client, Identifier::new(user, user, expires_at)).await
    }

    pub(super) async fn sign(client: &Client, identifier: Identifier) -> Result<DelegationToken> {
        let password = identifier.password(client).await?;
        Ok(DelegationToken {
            identifier,
            password,
        })
    }

    /// Returns the name of the user as whom the token acts.
    pub fn user(&self) -> &str {
        &self.identifier.owner
    }

    /// Returns the time of expiry, which no renewal extends.
    pub fn expires_at(&self) -> Nanos {
        self.identifier.expiry()
    }

    /// Returns the token as IPC calls carry it.
    pub fn to_message(&self, service: &str) -> Token {
        Token {
            identifier: self.identifier.encode(),
            password: self.password.to_vec(),
            kind: KIND.to_owned(),
            service: service.to_owned(),
        }
    }

    /// Returns the contents of a file for `HADOOP_TOKEN_FILE_LOCATION`, with the token under each of the
    /// [service names](token_services).
    pub fn to_file(&self, services: &[String]) -> Vec<u8> {
        // The magic number, and format 0, which all Hadoop releases read.
        let mut out = b"HDTS\0".to_vec();
        put_number(&mut out, services.len() as i64);
        let identifier = self.identifier.encode();
        for service in services {
            let service = service.as_bytes();
            // The first field is an alias, under which Hadoop files the token.
            let fields: [&[u8]; 5] = [
                service,
                &identifier,
                &self.password,
                KIND.as_bytes(),
                service,
            ];
            for field in fields {
                put_bytes(&mut out, field);
            }
        }
        let secret_keys = 0;
        put_number(&mut out, secret_keys);
        out
    }
}

impl fmt::Debug for DelegationToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DelegationToken")
            .field("identifier", &self.identifier)
            .finish_non_exhaustive()
    }
}

/// Returns the names under which Hadoop clients look for the token of these gateways (`HOST:PORT`) and name services.
///
/// A client resolves the host by default, so the names include its IP addresses as this machine resolves them.
pub async fn token_services(addresses: &[String], name_services: &[String]) -> Vec<String> {
    let logical = name_services.iter().map(|name| format!("ha-hdfs:{name}"));
    let mut services: BTreeSet<String> = logical.collect();
    for address in addresses {
        services.insert(address.to_lowercase());
        let resolved = tokio::net::lookup_host(address.as_str()).await;
        for socket in resolved.into_iter().flatten() {
            let port = socket.port();
            services.insert(match socket.ip() {
                std::net::IpAddr::V4(ip) => format!("{ip}:{port}"),
                // Java writes all eight groups, without brackets.
                std::net::IpAddr::V6(ip) => {
                    let groups = ip.segments().map(|group| format!("{group:x}"));
                    format!("{}:{port}", groups.join(":"))
                }
            });
            if socket.ip().is_loopback() {
                services.insert(format!("localhost:{port}"));
            }
        }
    }
    services.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn identifier() -> Identifier {
        Identifier {
            owner: "anna".to_owned(),
            renewer: "yarn".to_owned(),
            real_user: String::new(),
            is_renewable: false,
            issued_at: 1,
            expires_at: 0x1234,
            serial: 7,
        }
    }

    #[test]
    fn a_token_file_has_hadoops_layout() {
        let token = DelegationToken {
            identifier: identifier(),
            password: [b'p'; 32],
        };
        let expected: [&[u8]; 5] = [
            b"HDTS\0\x01\x03a:1",
            b"\x12\0\x04anna\x04yarn\0\x01\x8e\x12\x34\x07\0",
            b"\x20",
            &[b'p'; 32],
            b"\x15HDFS_DELEGATION_TOKEN\x03a:1\0",
        ];
        assert_eq!(token.to_file(&["a:1".to_owned()]), expected.concat());
        assert!(!format!("{token:?}").contains("112"));
    }

    #[tokio::test]
    async fn services_cover_each_way_to_name_a_gateway() {
        let services = token_services(&["127.0.0.1:8020".to_owned()], &["lake".to_owned()]).await;
        assert_eq!(
            services,
            ["127.0.0.1:8020", "ha-hdfs:lake", "localhost:8020"]
        );
    }

    proptest! {
        #[test]
        fn identifiers_round_trip(owner in ".{0,64}", issued_at: i64, expires_at: i64, serial: i32) {
            let identifier = Identifier { owner, issued_at, expires_at, serial, ..identifier() };
            prop_assert_eq!(Identifier::decode(&identifier.encode()), Some(identifier));
        }

        #[test]
        fn changed_bytes_never_decode_to_the_same_identifier(at in 0..18_usize, flip in 1..=255_u8, len in 0..24_usize) {
            let mut bytes = identifier().encode();
            bytes[at] ^= flip;
            prop_assert_ne!(Identifier::decode(&bytes), Some(identifier()));
            bytes.resize(len, flip);
            prop_assert_ne!(Identifier::decode(&bytes), Some(identifier()));
        }
    }
}
