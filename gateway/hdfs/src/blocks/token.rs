//! Block tokens. A token holds all that a gateway needs to serve a block, so any gateway can serve any block.
//!
//! A token proves who asked for the block. The metaserver still checks that user's permission or lease.

use super::BlockId;
use crate::auth::writable::{put_number, take_number};
use crate::auth::{Grant, Signer};
use crate::gateway::Gateway;
use crate::proto::Token;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf, BufMut};
use quarry_common::ids::{InodeId, Uid, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::View;

const KIND: &str = "HDFS_BLOCK_TOKEN";

/// As in HDFS. Readers fetch a new token when theirs is refused, and writers need theirs only to open a stream.
const LIFETIME_SECONDS: u64 = 10 * 3_600;

/// The first byte of an identifier. 0 starts a delegation token.
const READ_LIVE: u8 = 1;
const READ_SNAPSHOT: u8 = 2;
const WRITE: u8 = 3;

/// The access that a token grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Reading up to `block_size` bytes from the start of the block.
    Read { view: View, block_size: u64 },
    /// Continuing the file while the lease of this generation lasts.
    Write { generation: Version },
}

/// The contents of a block token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockToken {
    pub uid: Uid,
    /// The service that impersonates the user.
    pub real_user: Option<Uid>,
    pub block: BlockId,
    pub access: Access,
    /// Seconds since 1970.
    expires_at: u64,
}

impl BlockToken {
    /// Returns a token whose lifetime starts now.
    pub fn new(uid: Uid, real_user: Option<Uid>, block: BlockId, access: Access) -> BlockToken {
        BlockToken {
            uid,
            real_user,
            block,
            access,
            expires_at: Nanos::now().seconds() + LIFETIME_SECONDS,
        }
    }

    /// Returns the identity that the token carries.
    pub fn grant(&self) -> Grant {
        let issued_at = self
            .expires_at
            .saturating_sub(LIFETIME_SECONDS)
            .cast_signed();
        Grant {
            uid: self.uid,
            real_user: self.real_user,
            issued_at: issued_at.saturating_mul(1_000),
        }
    }

    /// Returns the token as clients carry it.
    pub fn sign(mut self, gateway: &Gateway) -> Token {
        // The token must postdate a revocation in the same second, or by a clock that is ahead.
        let revoked_until = self.grant().revoked_until(&gateway.users.directory());
        let earliest = revoked_until.unsigned_abs() / 1_000 + 1;
        self.expires_at = self.expires_at.max(earliest + LIFETIME_SECONDS);
        // Gateways of release 0.2.0, which cannot be secured, read only the bare layout.
        let identifier = if gateway.config.is_secured() {
            self.encode_for_handshake()
        } else {
            self.encode()
        };
        Token {
            password: gateway.signer.sign(&identifier).to_vec(),
            identifier,
            kind: KIND.to_owned(),
            service: String::new(),
        }
    }

    /// Returns the contents of a token that a gateway has signed and that has not expired.
    pub async fn verify(token: &Token, signer: &Signer) -> Option<BlockToken> {
        let contents = BlockToken::decode(&token.identifier, Nanos::now())?;
        let is_genuine = signer.verify(&token.identifier, &token.password).await;
        is_genuine.then_some(contents)
    }

    fn encode(&self) -> Vec<u8> {
        let (tag, details) = match self.access {
            Access::Read { view, block_size } => match view {
                View::Live => (READ_LIVE, vec![block_size]),
                View::Snapshot { dir, at } => (READ_SNAPSHOT, vec![block_size, dir.0, at.0]),
            },
            Access::Write { generation } => (WRITE, vec![generation.0]),
        };
        let mut bytes = vec![tag];
        bytes.put_u32(self.uid.0);
        let numbers = [self.block.inode.0, self.block.start, self.expires_at];
        for number in numbers.into_iter().chain(details) {
            bytes.put_u64(number);
        }
        bytes.extend(self.real_user.iter().flat_map(|uid| uid.0.to_be_bytes()));
        bytes
    }

    /// Clients parse the identifier in the data handshake, so this has Hadoop's layout, with the token as its user name.
    fn encode_for_handshake(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let name = STANDARD.encode(self.encode());
        put_number(&mut bytes, self.expires_at as i64 * 1_000);
        put_number(&mut bytes, 0);
        bytes.put_u32(name.len() as u32);
        bytes.extend(name.as_bytes());
        // An empty pool name, block 0, and no modes, storage types or storage ids.
        bytes.extend([0; 8]);
        bytes
    }

    /// Decodes an identifier in either layout, unless it has expired.
    pub fn decode(mut bytes: &[u8], now: Nanos) -> Option<BlockToken> {
        if bytes.first()?.is_ascii() {
            return BlockToken::decode_bare(bytes, now);
        }
        let _expiry_and_key = (take_number(&mut bytes)?, take_number(&mut bytes)?);
        let len = bytes.try_get_u32().ok()? as usize;
        BlockToken::decode_bare(&STANDARD.decode(bytes.get(..len)?).ok()?, now)
    }

    fn decode_bare(mut bytes: &[u8], now: Nanos) -> Option<BlockToken> {
        let tag = bytes.try_get_u8().ok()?;
        let uid = Uid(bytes.try_get_u32().ok()?);
        let mut number = || bytes.try_get_u64().ok();
        let inode = InodeId(number()?);
        let start = number()?;
        let expires_at = number()?;
        let access = match tag {
            READ_LIVE => Access::Read {
                block_size: number()?,
                view: View::Live,
            },
            READ_SNAPSHOT => Access::Read {
                block_size: number()?,
                view: View::Snapshot {
                    dir: InodeId(number()?),
                    at: Version(number()?),
                },
            },
            WRITE => Access::Write {
                generation: Version(number()?),
            },
            _ => return None,
        };
        let real_user = bytes.try_get_u32().ok().map(Uid);
        (bytes.is_empty() && now.seconds() < expires_at).then_some(BlockToken {
            uid,
            real_user,
            block: BlockId { inode, start },
            access,
            expires_at,
        })
    }
}

/// Notes in a token which version of the contents its reader has opened. Clients return the field unchanged, and gateways
/// of release 0.2.0 ignore it. It is not signed, since it only says how recent cached extents must be.
pub(crate) fn set_opened_version(token: &mut Token, version: Version) {
    token.service = version.0.to_string();
}

/// Reads [`set_opened_version`].
pub(crate) fn opened_version(token: &Token) -> Option<Version> {
    token.service.parse().ok().map(Version)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_token_decodes_whole_and_until_it_expires() {
        let block = BlockId {
            inode: InodeId(9),
            start: 1 << 33,
        };
        let (dir, at, block_size) = (InodeId(4), Version(5), 1 << 27);
        let reads = [View::Live, View::Snapshot { dir, at }];
        let reads = reads.map(|view| Access::Read { view, block_size });
        for access in reads.into_iter().chain([Access::Write { generation: at }]) {
            let token = BlockToken::new(Uid(1_000), None, block, access);
            let proxied = BlockToken {
                real_user: Some(Uid(7)),
                ..token
            };
            assert_eq!(
                BlockToken::decode(&proxied.encode_for_handshake(), Nanos::now()),
                Some(proxied)
            );
            let (bytes, now) = (token.encode(), Nanos::now());
            assert_eq!(BlockToken::decode(&bytes, now), Some(token));
            let later = Nanos::from_parts(token.expires_at as i64, 0);
            assert_eq!(BlockToken::decode(&bytes, later), None);
            assert!((0..bytes.len()).all(|len| BlockToken::decode(&bytes[..len], now).is_none()));
        }
    }

    proptest! {
        #[test]
        fn random_bytes_are_no_token_in_hadoops_layout(first in 128..=255_u8, rest: Vec<u8>) {
            prop_assert_eq!(BlockToken::decode(&[vec![first], rest].concat(), Nanos(0)), None);
        }

        #[test]
        fn an_identifier_has_one_encoding(tag in 0u8..5, rest in prop::collection::vec(any::<u8>(), 30..60)) {
            let bytes = [&[tag][..], &rest[..]].concat();
            if let Some(token) = BlockToken::decode(&bytes, Nanos(0)) {
                prop_assert_eq!(token.encode(), bytes);
            }
        }
    }
}
