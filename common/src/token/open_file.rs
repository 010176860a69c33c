//! Open-file tokens, which prove that a client has a file open. As in POSIX, permissions are checked at open,
//! and later changes to the mode of the file or of its ancestors do not revoke access.

use super::{CertificateHash, Key, Mac, mac, same};
use crate::ids::InodeId;
use serde::{Deserialize, Serialize};

/// Lets one client read or write one file until it expires. Metaservers sign and verify tokens, but do not
/// store them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFileToken {
    /// The file.
    pub inode: InodeId,
    /// The permitted access: [`OpenFileToken::READ`] and [`OpenFileToken::WRITE`].
    pub may: u8,
    /// Seconds since 1970.
    pub expires_at: u64,
    /// Covers the fields above and the client's certificate.
    pub mac: Mac,
}

impl OpenFileToken {
    /// Read access; the same bit as in a file mode.
    pub const READ: u8 = 4;
    /// Write access.
    pub const WRITE: u8 = 2;

    /// A token that grants nothing until it is signed.
    pub fn unsigned(inode: InodeId, may: u8) -> OpenFileToken {
        OpenFileToken {
            inode,
            may,
            expires_at: 0,
            mac: [0; 16],
        }
    }

    /// Signs the token for a client, valid until `expires_at`.
    #[must_use]
    pub fn signed(self, key: &Key, client: &CertificateHash, expires_at: u64) -> OpenFileToken {
        let mut opening = OpenFileToken { expires_at, ..self };
        opening.mac = opening.compute(key, client);
        opening
    }

    fn compute(&self, key: &Key, client: &CertificateHash) -> Mac {
        let mut bytes = Vec::with_capacity(64);
        bytes.extend_from_slice(&self.inode.0.to_be_bytes());
        bytes.push(self.may);
        bytes.extend_from_slice(&self.expires_at.to_be_bytes());
        bytes.extend_from_slice(client);
        mac(key, "quarry opening 1", &bytes)
    }

    /// Whether the token belongs to this client and is valid at `now` (seconds since 1970).
    pub fn is_good(&self, key: &Key, client: &CertificateHash, now: u64) -> bool {
        same(&self.compute(key, client), &self.mac) && now < self.expires_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::KeyNumber;

    /// Metaservers may be of different versions.
    #[test]
    fn the_mac_input_is_stable() {
        let key = Key {
            number: KeyNumber(0),
            secret: [7; 32],
        };
        let opening = OpenFileToken::unsigned(InodeId(0x0807_0605_0403_0201), 6);
        let opening = opening.signed(&key, &[9; 32], 0x2827_2625_2423_2221);
        #[rustfmt::skip]
        let over = [
            &b"quarry opening 1"[..],
            &[8, 7, 6, 5, 4, 3, 2, 1],                          // inode
            &[6],                                               // may
            &[0x28, 0x27, 0x26, 0x25, 0x24, 0x23, 0x22, 0x21],  // expires at
            &[9; 32],                                           // certificate
        ]
        .concat();
        let mac = blake3::keyed_hash(&key.secret, &over);
        assert_eq!(opening.mac, mac.as_bytes()[..16]);
    }

    #[test]
    fn a_token_with_any_field_changed_is_refused() {
        let key = |byte| Key {
            number: KeyNumber(0),
            secret: [byte; 32],
        };
        let (key, other_key, client) = (key(7), key(8), [9; 32]);
        let good =
            OpenFileToken::unsigned(InodeId(5), OpenFileToken::READ).signed(&key, &client, 1000);
        assert!(good.is_good(&key, &client, 999));
        assert!(!good.is_good(&key, &client, 1000), "it has expired");
        assert!(!good.is_good(&key, &[8; 32], 999), "another client's");
        assert!(!good.is_good(&other_key, &client, 999));
        let unsigned = OpenFileToken::unsigned(InodeId(5), OpenFileToken::READ);
        let forged = [
            OpenFileToken {
                inode: InodeId(6),
                ..good.clone()
            },
            OpenFileToken {
                may: OpenFileToken::READ | OpenFileToken::WRITE,
                ..good.clone()
            },
            OpenFileToken {
                expires_at: 9999,
                ..good.clone()
            },
            OpenFileToken {
                expires_at: 9999,
                ..unsigned
            },
        ];
        for opening in forged {
            assert!(!opening.is_good(&key, &client, 999), "{opening:?}");
        }
    }
}
