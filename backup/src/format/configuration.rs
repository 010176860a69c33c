//! The configuration file that identifies a repository. It is stored twice, because losing it loses the whole
//! repository.
//!
//! The file is TOML. Its first line holds a hash of the rest, which distinguishes damage from a wrong password:
//!
//! ```toml
//! check = "BLAKE3 of everything after this line"
//! format = 1
//! id = "32 hexadecimal digits"
//!
//! [encryption]
//! memory_kib = 65536
//! passes = 3
//! salt = "32 hexadecimal digits"
//! secret = "the secret, encrypted with the Argon2id hash of the password"
//! ```

use super::ids::{from_hex, to_hex};
use super::keys::{self, Keys, Secret};
use argon2::{Algorithm, Argon2, Params};
use icu_normalizer::{ComposingNormalizer, DecomposingNormalizer};
use quarry_common::error::{Code, Error, Result};
use serde::{Deserialize, Serialize};

/// The format version of the whole repository.
const FORMAT: u32 = 1;

/// Argon2 cost of one password guess: 64 MiB and about 0.2 s.
const MEMORY_KIB: u32 = 64 << 10;
const PASSES: u32 = 3;

/// Upper limits, so that a crafted configuration cannot exhaust memory.
const MEMORY_KIB_MAX: u32 = 4 << 20;
const PASSES_MAX: u32 = 100;

/// Associated data for encrypting the secret.
const PURPOSE: &str = "repository";

/// The configuration of a repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Configuration {
    format: u32,
    /// Unique id of the repository.
    pub id: String,
    encryption: Option<Encryption>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Encryption {
    memory_kib: u32,
    passes: u32,
    salt: String,
    secret: String,
}

impl Encryption {
    fn key(&self, password: &[u8]) -> Result<Secret> {
        let strange = || Error::new(Code::ChecksumMismatch, "invalid encryption parameters");
        if self.memory_kib > MEMORY_KIB_MAX || self.passes > PASSES_MAX {
            return Err(strange());
        }
        let params = Params::new(self.memory_kib, self.passes, 1, None).map_err(|_| strange())?;
        let salt = from_hex(&self.salt).ok_or_else(strange)?;
        let mut key = Secret::default();
        Argon2::new(Algorithm::Argon2id, argon2::Version::V0x13, params)
            .hash_password_into(password, &salt, &mut key)
            .map_err(|_| strange())?;
        Ok(key)
    }
}

impl Configuration {
    /// Creates the configuration and the keys of a new repository.
    ///
    /// # Errors
    /// `Bug`: the secret cannot be sealed.
    pub fn new(password: Option<&[u8]>) -> Result<(Configuration, Keys)> {
        let configuration = Configuration {
            format: FORMAT,
            id: to_hex(&rand::random::<[u8; 16]>()),
            encryption: None,
        };
        let Some(password) = password else {
            return Ok((configuration, Keys::none()));
        };
        let secret: Secret = rand::random();
        Ok((
            configuration.with_password(&secret, password)?,
            Keys::of(&secret),
        ))
    }

    /// Returns this configuration with `secret` sealed under `password` and a new salt.
    pub(crate) fn with_password(&self, secret: &Secret, password: &[u8]) -> Result<Configuration> {
        let mut encryption = Encryption {
            memory_kib: MEMORY_KIB,
            passes: PASSES,
            salt: to_hex(&rand::random::<[u8; 16]>()),
            secret: String::new(),
        };
        // Releases before 0.5.0 need the exact bytes, so only a mixture of both forms is changed.
        let [composed, decomposed] = normal_forms(password);
        let key = encryption.key(if password == decomposed { password } else { &composed })?;
        encryption.secret = to_hex(&keys::seal(&key, PURPOSE, secret)?);
        Ok(Configuration {
            encryption: Some(encryption),
            ..self.clone()
        })
    }

    /// The text of the file.
    pub fn to_text(&self) -> String {
        let rest = toml::to_string(self).expect("strings and numbers can be written as TOML");
        format!("check = \"{}\"\n{rest}", blake3::hash(rest.as_bytes()))
    }

    /// Reads the file.
    ///
    /// # Errors
    /// `ChecksumMismatch` if it is damaged, `TooNew` for a newer format.
    pub fn parse(bytes: &[u8]) -> Result<Configuration> {
        let damaged = || Error::new(Code::ChecksumMismatch, "is damaged");
        let text = std::str::from_utf8(bytes).map_err(|_| damaged())?;
        let (check, rest) = text.split_once('\n').ok_or_else(damaged)?;
        if check != format!("check = \"{}\"", blake3::hash(rest.as_bytes())) {
            return Err(damaged());
        }
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let head: Head = toml::from_str(rest).map_err(|_| damaged())?;
        if head.format != FORMAT {
            let text = format!(
                "has format version {}, but this program supports version {FORMAT}: use a newer quarry",
                head.format
            );
            return Err(Error::new(Code::TooNew, text));
        }
        toml::from_str(rest).map_err(|_| damaged())
    }

    /// Whether a password is needed.
    pub fn is_encrypted(&self) -> bool {
        self.encryption.is_some()
    }

    /// Decrypts the keys with `password`, which is ignored for an unencrypted repository.
    ///
    /// # Errors
    /// `AccessDenied` for a wrong password.
    pub fn unlock(&self, password: &[u8]) -> Result<Keys> {
        let Some(encryption) = &self.encryption else {
            return Ok(Keys::none());
        };
        let sealed = from_hex(&encryption.secret).unwrap_or_default();
        let others = normal_forms(password)
            .into_iter()
            .filter(|form| form != password);
        for form in std::iter::once(password.to_vec()).chain(others) {
            let secret = keys::open(&encryption.key(&form)?, PURPOSE, &sealed).ok();
            if let Some(secret) = secret.and_then(|secret| Secret::try_from(secret).ok()) {
                return Ok(Keys::of(&secret));
            }
        }
        Err(Error::new(Code::AccessDenied, "the password is wrong"))
    }
}

/// A password with its accents composed (NFC) and decomposed (NFD). Keyboards and editors differ in this.
fn normal_forms(password: &[u8]) -> [Vec<u8>; 2] {
    let Ok(text) = std::str::from_utf8(password) else {
        return [password.to_vec(), password.to_vec()];
    };
    let composed = ComposingNormalizer::new_nfc().normalize(text);
    let decomposed = DecomposingNormalizer::new_nfd().normalize(text);
    [composed, decomposed].map(|form| form.as_bytes().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_password_opens_it_and_no_other_does() {
        let (configuration, keys) = Configuration::new(Some(b"open sesame")).unwrap();
        let read = Configuration::parse(configuration.to_text().as_bytes()).unwrap();
        assert_eq!(read, configuration);
        let unlocked = read.unlock(b"open sesame").unwrap();
        assert_eq!(unlocked.name(b"x"), keys.name(b"x"));
        let error = read.unlock(b"open barley").err().unwrap();
        assert_eq!(error.code, Code::AccessDenied);
    }

    #[test]
    fn every_flipped_bit_is_damage_and_a_newer_format_is_not() {
        let (configuration, _) = Configuration::new(None).unwrap();
        let text = configuration.to_text();
        for at in 0..text.len() * 8 {
            let mut damaged = text.clone().into_bytes();
            damaged[at / 8] ^= 1 << (at % 8);
            assert!(Configuration::parse(&damaged).is_err(), "{at}");
        }
        let newer = Configuration {
            format: 2,
            ..configuration
        };
        let error = Configuration::parse(newer.to_text().as_bytes()).unwrap_err();
        assert_eq!(error.code, Code::TooNew);
    }

    #[test]
    fn a_password_works_with_its_accents_composed_or_decomposed() {
        let [composed, decomposed, mixed] =
            ["\u{e9}t\u{e9}", "e\u{301}te\u{301}", "\u{e9}te\u{301}"];
        for (set, typed) in [(decomposed, composed), (mixed, decomposed)] {
            let (configuration, _) = Configuration::new(Some(set.as_bytes())).unwrap();
            assert!(configuration.unlock(typed.as_bytes()).is_ok());
            assert!(configuration.unlock(b"ete").is_err());
        }
    }
}
