//! Keys derived from the repository secret, which name blobs and encrypt (seal) stored objects. An unencrypted
//! repository uses plain hashes as names and stores objects as they are.

use super::ids::BlobId;
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use quarry_common::error::{Code, Error, Result};

/// Length of the random salt before the ciphertext. Each message's key is derived from it, so no key is used twice.
const SALT_LEN: usize = 16;

/// Length of the authentication tag after the ciphertext.
const TAG_LEN: usize = 16;

/// Bytes that encryption adds to a message.
const SEAL_LEN: usize = SALT_LEN + TAG_LEN;

/// A key.
pub type Secret = [u8; 32];

/// The keys of a repository.
#[derive(Clone)]
pub struct Keys(Option<Box<Derived>>);

#[derive(Clone)]
struct Derived {
    secret: Secret,
    naming: Secret,
    sealing: Secret,
    chunking_key: Secret,
}

impl Keys {
    /// The keys of an unencrypted repository.
    pub fn none() -> Keys {
        Keys(None)
    }

    /// Derives the keys of an encrypted repository from its secret.
    pub fn of(secret: &Secret) -> Keys {
        let derive = |context| blake3::derive_key(context, secret);
        Keys(Some(Box::new(Derived {
            secret: *secret,
            naming: derive("quarry 2026 backup names of blobs"),
            sealing: derive("quarry 2026 backup sealing"),
            chunking_key: derive("quarry 2026 backup cutting"),
        })))
    }

    /// The secret of an encrypted repository.
    pub(crate) fn secret(&self) -> Option<&Secret> {
        self.0.as_ref().map(|derived| &derived.secret)
    }

    /// Whether the repository is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.0.is_some()
    }

    /// Computes the id of a blob.
    pub fn name(&self, bytes: &[u8]) -> BlobId {
        let hash = match &self.0 {
            None => blake3::hash(bytes),
            Some(derived) => blake3::keyed_hash(&derived.naming, bytes),
        };
        BlobId(hash.into())
    }

    /// The key that determines chunk boundaries, so that blob lengths in an encrypted repository do not reveal their
    /// contents.
    pub fn chunking_key(&self) -> Secret {
        self.0
            .as_ref()
            .map_or([0; 32], |derived| derived.chunking_key)
    }

    /// Encrypts `bytes` with `purpose` as associated data.
    ///
    /// # Errors
    /// `Bug`: more than 64 GiB.
    pub fn seal(&self, purpose: &str, bytes: Vec<u8>) -> Result<Vec<u8>> {
        match &self.0 {
            None => Ok(bytes),
            Some(derived) => seal(&derived.sealing, purpose, &bytes),
        }
    }

    /// Decrypts bytes that were sealed with the same `purpose`.
    ///
    /// # Errors
    /// `ChecksumMismatch`: it is damaged, or was sealed with another secret.
    pub fn open(&self, purpose: &str, sealed: &[u8]) -> Result<Vec<u8>> {
        match &self.0 {
            None => Ok(sealed.to_vec()),
            Some(derived) => open(&derived.sealing, purpose, sealed),
        }
    }
}

fn cipher(secret: &Secret, salt: &[u8]) -> Result<LessSafeKey> {
    let key = blake3::keyed_hash(secret, salt);
    let key = UnboundKey::new(&AES_256_GCM, key.as_bytes());
    let key = key.map_err(|_| Error::bug("the cipher rejected a 32-byte key"))?;
    Ok(LessSafeKey::new(key))
}

/// A constant nonce is safe, because each key is used once.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// Seals bytes with AES-256-GCM under a key of their own.
///
/// # Errors
/// As [`Keys::seal`].
pub fn seal(secret: &Secret, purpose: &str, bytes: &[u8]) -> Result<Vec<u8>> {
    let salt: [u8; SALT_LEN] = rand::random();
    let mut sealed = Vec::with_capacity(bytes.len() + SEAL_LEN);
    sealed.extend_from_slice(&salt);
    sealed.extend_from_slice(bytes);
    let cipher = cipher(secret, &salt)?;
    let tag = cipher.seal_in_place_separate_tag(
        nonce(),
        Aad::from(purpose.as_bytes()),
        &mut sealed[SALT_LEN..],
    );
    let tag = tag.map_err(|_| Error::bug("encryption failed"))?;
    sealed.extend_from_slice(tag.as_ref());
    Ok(sealed)
}

/// Decrypts the output of [`seal`].
///
/// # Errors
/// As [`Keys::open`].
pub fn open(secret: &Secret, purpose: &str, sealed: &[u8]) -> Result<Vec<u8>> {
    let damaged = || {
        Error::new(
            Code::ChecksumMismatch,
            "is damaged or was encrypted with a different key",
        )
    };
    let (salt, sealed) = sealed.split_at_checked(SALT_LEN).ok_or_else(damaged)?;
    let mut bytes = sealed.to_vec();
    let aad = Aad::from(purpose.as_bytes());
    let opened = cipher(secret, salt)?.open_in_place(nonce(), aad, &mut bytes);
    let len = opened.map_err(|_| damaged())?.len();
    bytes.truncate(len);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_bytes_open_only_intact_and_with_their_purpose_and_secret() {
        let keys = Keys::of(&[7; 32]);
        let sealed = keys.seal("a", b"text".to_vec()).unwrap();
        assert_eq!(sealed.len(), 4 + SEAL_LEN);
        assert_ne!(sealed, keys.seal("a", b"text".to_vec()).unwrap());
        assert_eq!(keys.open("a", &sealed).unwrap(), b"text");
        assert!(keys.open("b", &sealed).is_err());
        assert!(Keys::of(&[8; 32]).open("a", &sealed).is_err());
        assert!(keys.open("a", &sealed[..10]).is_err());
        for at in 0..sealed.len() {
            let mut damaged = sealed.clone();
            damaged[at] ^= 1;
            assert!(keys.open("a", &damaged).is_err(), "{at}");
        }
    }

    #[test]
    fn names_are_hashes_and_keyed_ones_reveal_nothing() {
        let plain = Keys::none().name(b"text");
        assert_eq!(plain.0, *blake3::hash(b"text").as_bytes());
        let keyed = Keys::of(&[7; 32]).name(b"text");
        assert!(keyed != plain && keyed != Keys::of(&[8; 32]).name(b"text"));
    }
}
