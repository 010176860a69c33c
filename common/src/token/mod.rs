//! Tokens authenticated with keyed BLAKE3: capabilities for chunk access, open-file tokens, and receipts for
//! stored chunks.

pub mod capability;
pub mod fragment;
pub mod open_file;
pub mod receipt;

pub use crate::deprecated::token::*;
pub use capability::{Access, Capability};
pub use fragment::{DurableFragment, FragmentReceipt, SignedFragment};
pub use open_file::OpenFileToken;
pub use receipt::{MemberMac, Receipt};

use crate::ids::KeyNumber;
use serde::{Deserialize, Serialize};

/// A truncated MAC: 128 bits.
pub type Mac = [u8; 16];

/// The BLAKE3 hash of a client's certificate.
pub type CertificateHash = [u8; 32];

/// A secret key and its number.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    /// The key's number, which is never reused.
    pub number: KeyNumber,
    /// The key.
    pub secret: [u8; 32],
}

impl Key {
    /// Derives a secret that reveals nothing of this key or of any MAC made with it.
    pub fn derive(&self, label: &[u8]) -> [u8; 32] {
        let key = blake3::derive_key("quarry derived secret", &self.secret);
        *blake3::keyed_hash(&key, label).as_bytes()
    }
}

impl std::fmt::Debug for Key {
    /// Without the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Key({})", self.number)
    }
}

/// The MAC of `parts` under `key`, for one purpose.
fn mac(key: &Key, purpose: &str, bytes: &[u8]) -> Mac {
    let mut hasher = blake3::Hasher::new_keyed(&key.secret);
    hasher.update(purpose.as_bytes());
    hasher.update(bytes);
    let mut mac = [0; 16];
    mac.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    mac
}

/// Compares in constant time, so that timing reveals nothing to an attacker.
fn same(a: &Mac, b: &Mac) -> bool {
    a.iter()
        .zip(b)
        .fold(0, |difference, (a, b)| difference | (a ^ b))
        == 0
}
