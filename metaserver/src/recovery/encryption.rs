//! Encrypts checkpoints and archive files to a public key, so that the servers need no secret.
//!
//! The private X25519 key is the Argon2id hash of a password. Each file has its own AES-256-GCM key, which BLAKE3 derives
//! from a key agreement with an ephemeral key. The nonce is the number of the frame.

use argon2::{Algorithm, Argon2, Params};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey, X25519};
use quarry_common::sync::lock;
use quarry_common::wire::meta::protection::PublicKey;
use quarry_common::{Code, Error, Result, codec};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::path::Path;
use std::sync::{Arc, Mutex};

/// The cost of one password guess, as for backups. It is part of the format.
const MEMORY_KIB: u32 = 64 << 10;
const PASSES: u32 = 3;

const KEY_CONTEXT: &str = "quarry 2026 checkpoint file key";

type Secret = [u8; 32];
type Salt = [u8; 16];

/// Derives a public key from a password and a new salt. Blocks.
///
/// # Errors
/// `Bug` if the cryptographic library fails.
pub fn public_key(password: &[u8]) -> Result<PublicKey> {
    let salt = rand::random();
    let point = point_of(&hash(password, &salt)?)?;
    Ok(PublicKey { salt, point })
}

fn library_failed<E>(_: E) -> Error {
    Error::bug("the cryptographic library failed")
}

fn hash(password: &[u8], salt: &Salt) -> Result<Secret> {
    let params = Params::new(MEMORY_KIB, PASSES, 1, None).map_err(library_failed)?;
    let mut secret = Secret::default();
    Argon2::new(Algorithm::Argon2id, argon2::Version::V0x13, params)
        .hash_password_into(password, salt, &mut secret)
        .map_err(library_failed)?;
    Ok(secret)
}

fn private_key(secret: &Secret) -> Result<PrivateKey> {
    PrivateKey::from_private_key(&X25519, secret).map_err(library_failed)
}

fn point_of(secret: &Secret) -> Result<[u8; 32]> {
    let public = private_key(secret)?
        .compute_public_key()
        .map_err(library_failed)?;
    public.as_ref().try_into().map_err(library_failed)
}

/// The first frame of an encrypted file. It is in clear text, and the file's key depends on all of it.
#[derive(Serialize, Deserialize)]
pub(super) struct Envelope {
    recipient: PublicKey,
    ephemeral: [u8; 32],
    /// The metadata that a server needs without the password.
    pub label: Vec<u8>,
}

impl Envelope {
    /// The envelope and the cipher of a new file.
    pub fn create(recipient: &PublicKey, label: &[u8]) -> Result<(Envelope, Cipher)> {
        let secret: Secret = rand::random();
        let envelope = Envelope {
            recipient: *recipient,
            ephemeral: point_of(&secret)?,
            label: label.to_vec(),
        };
        let cipher = envelope.cipher(&secret, &recipient.point)?;
        Ok((envelope, cipher))
    }

    fn cipher(&self, own: &Secret, other: &[u8; 32]) -> Result<Cipher> {
        let invalid = Error::new(Code::Invalid, "invalid public key for checkpoints");
        let other = UnparsedPublicKey::new(&X25519, other);
        agreement::agree(&private_key(own)?, other, invalid, |shared| {
            let material = [shared, &codec::encode(self)[..]].concat();
            let key = blake3::derive_key(KEY_CONTEXT, &material);
            let key = UnboundKey::new(&AES_256_GCM, &key).map_err(library_failed)?;
            Ok(Cipher(Arc::new(LessSafeKey::new(key))))
        })
    }
}

/// The cipher of one file.
#[derive(Clone)]
pub(super) struct Cipher(Arc<LessSafeKey>);

impl Cipher {
    /// Encrypts a frame. No two frames may have the same number.
    pub fn seal(&self, number: u64, payload: &[u8]) -> Result<Vec<u8>> {
        let mut sealed = Vec::with_capacity(payload.len() + AES_256_GCM.tag_len());
        sealed.extend_from_slice(payload);
        self.0
            .seal_in_place_append_tag(nonce(number), Aad::empty(), &mut sealed)
            .map_err(library_failed)?;
        Ok(sealed)
    }

    /// Decrypts a frame, unless it was altered or moved.
    pub fn open(&self, number: u64, mut sealed: Vec<u8>) -> Option<Vec<u8>> {
        let opened = self
            .0
            .open_in_place(nonce(number), Aad::empty(), &mut sealed);
        let len = opened.ok()?.len();
        sealed.truncate(len);
        Some(sealed)
    }
}

fn nonce(number: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Opens encrypted files. The default has no password.
#[derive(Clone, Default)]
pub struct Keyring(Keys);

#[derive(Clone, Default)]
enum Keys {
    #[default]
    None,
    /// A password, and its hashes so far.
    Password(Vec<u8>, Arc<Mutex<HashMap<Salt, Secret>>>),
    /// The key of a file that this process is writing.
    File(Cipher),
}

impl Keyring {
    /// Opens the files that were encrypted with this password.
    pub fn with_password(password: Vec<u8>) -> Keyring {
        Keyring(Keys::Password(password, Arc::default()))
    }

    pub(super) fn of_file(cipher: Option<Cipher>) -> Keyring {
        Keyring(cipher.map_or(Keys::None, Keys::File))
    }

    /// The cipher of the file at `path`. Blocks.
    pub(super) fn unlock(&self, path: &Path, envelope: &Envelope) -> Result<Cipher> {
        let shown = path.display();
        let PublicKey { salt, point } = envelope.recipient;
        let secret = match &self.0 {
            Keys::None => {
                let text = format!(
                    "{shown} is encrypted: pass its password with --password-file, or set QUARRY_CHECKPOINT_PASSWORD"
                );
                return Err(Error::new(Code::Configuration, text));
            }
            Keys::File(cipher) => return Ok(cipher.clone()),
            Keys::Password(password, hashes) => match lock(hashes).entry(salt) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(new) => *new.insert(hash(password, &salt)?),
            },
        };
        if point_of(&secret)? != point {
            let text =
                format!("wrong password for {shown}: use the one that was set when it was written");
            return Err(Error::new(Code::AccessDenied, text));
        }
        envelope.cipher(&secret, &envelope.ephemeral)
    }
}
