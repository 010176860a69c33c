//! The SASL handshake of a data connection: DIGEST-MD5, keyed by a block token or a data encryption key.
//!
//! It only protects the connection. Each operation is still authorized by its own block token.

use super::cipher::Keystream;
use super::failure::{Failure, Result};
use super::wire::{read_message, write_message};
use crate::blocks::BlockToken;
use crate::call::Call;
use crate::gateway::Gateway;
use crate::proto::*;
use crate::sasl::digest::{DigestChallenge, DigestResponse};
use crate::sasl::stream::Streams;
use crate::sasl::{Protection, rejected};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quarry_common::time::Nanos;
use tokio::io::AsyncReadExt;

/// The first bytes of a connection with a handshake.
pub(crate) const MAGIC: [u8; 4] = [0xde, 0xad, 0xbe, 0xef];

const REALM: &str = "0";

/// Without AES, a client wraps each packet as one message.
const WRAPPED_LEN_MAX: usize = 2 << 20;

const KEY_LIFETIME_SECONDS: u64 = 10 * 3_600;

/// A key is the MAC of this and its nonce. No block token starts like it.
const KEY_LABEL: &[u8] = b"data key ";

/// Issues a key that any gateway can derive again. Its nonce starts with its expiry.
pub(crate) async fn get_data_encryption_key(
    call: &Call,
    _: GetDataEncryptionKeyRequest,
) -> crate::error::Result<DataEncryptionKeyResponse> {
    let expires_at = Nanos::now().seconds() + KEY_LIFETIME_SECONDS;
    let nonce = [&expires_at.to_be_bytes()[..], &rand::random::<[u8; 16]>()].concat();
    let key = DataEncryptionKey {
        key_id: 1,
        block_pool_id: "quarry".to_owned(),
        encryption_key: call
            .gateway
            .signer
            .sign(&[KEY_LABEL, &nonce].concat())
            .to_vec(),
        nonce,
        expiry_date: expires_at * 1_000,
    };
    Ok(DataEncryptionKeyResponse {
        data_encryption_key: call.gateway.config.requires_privacy().then_some(key),
    })
}

/// The bytes whose MAC is the client's password, unless they have expired. The user name of a key is `ID POOL NONCE`.
fn signed_part(response: &DigestResponse) -> Option<Vec<u8>> {
    let Some((_, nonce)) = response.username.rsplit_once(' ') else {
        return response
            .identifier()
            .filter(|bytes| BlockToken::decode(bytes, Nanos::now()).is_some());
    };
    let nonce = STANDARD.decode(nonce).ok()?;
    (Nanos::now().seconds() < u64::from_be_bytes(*nonce.first_chunk()?))
        .then(|| [KEY_LABEL, &nonce].concat())
}

fn success(payload: Vec<u8>) -> EncryptorMessage {
    EncryptorMessage {
        payload: Some(payload),
        ..EncryptorMessage::default()
    }
}

async fn refuse(
    streams: &mut Streams,
    status: EncryptorStatus,
    is_token: bool,
    text: &str,
) -> Result<()> {
    let message = EncryptorMessage {
        status: status as i32,
        message: Some(text.to_owned()),
        access_token_error: Some(is_token),
        ..EncryptorMessage::default()
    };
    write_message(&mut streams.writer, &message).await?;
    Err(rejected(text).into())
}

async fn receive(streams: &mut Streams) -> Result<EncryptorMessage> {
    let received: Result<EncryptorMessage> = read_message(&mut streams.reader).await;
    if let Err(Failure::Refused { message, .. }) = &received {
        refuse(streams, EncryptorStatus::Error, false, message).await?;
    }
    match received? {
        message if message.status == EncryptorStatus::Success as i32 => Ok(message),
        message => Err(rejected(format!(
            "the client gave up the data handshake: {:.200}",
            message.message.unwrap_or_default()
        ))
        .into()),
    }
}

/// Runs the handshake, and adds the negotiated protection to `streams`.
pub(super) async fn run(gateway: &Gateway, streams: &mut Streams) -> Result<()> {
    if streams.reader.read_u32().await?.to_be_bytes() != MAGIC {
        return Err(Failure::invalid("not a data transfer handshake"));
    }
    receive(streams).await?;
    let challenge = DigestChallenge::new(rand::random(), &gateway.config.protection);
    write_message(&mut streams.writer, &success(challenge.to_bytes(REALM))).await?;
    let answer = receive(streams).await?;
    let response = match challenge.parse_response(&answer.payload.unwrap_or_default()) {
        Ok(response) => response,
        Err(error) => return refuse(streams, EncryptorStatus::Error, false, &error.message).await,
    };
    let verified = match signed_part(&response) {
        Some(signed) => {
            gateway
                .signer
                .find(&signed, |password| response.verify(password))
                .await
        }
        None => None,
    };
    let Some(verified) = verified else {
        // After either answer, the client fetches a new one.
        return match response.identifier() {
            Some(_) => {
                refuse(
                    streams,
                    EncryptorStatus::Error,
                    true,
                    "the block token is invalid or has expired",
                )
                .await
            }
            None => {
                refuse(
                    streams,
                    EncryptorStatus::ErrorUnknownKey,
                    false,
                    "the data encryption key is invalid or has expired",
                )
                .await
            }
        };
    };
    let mut reply = success(verified.proof.into_bytes());
    let suite = CipherSuite::AesCtrNopadding as i32;
    let wants_aes = response.protection == Protection::Privacy
        && answer
            .cipher_option
            .iter()
            .any(|option| option.suite == suite);
    match verified.layer {
        Some(mut layer) if wants_aes => {
            let [in_key, in_iv, out_key, out_iv]: [[u8; 16]; 4] = rand::random();
            reply.cipher_option.push(CipherOption {
                suite,
                in_key: Some((layer.wrap)(&in_key)?),
                in_iv: Some(in_iv.into()),
                out_key: Some((layer.wrap)(&out_key)?),
                out_iv: Some(out_iv.into()),
            });
            write_message(&mut streams.writer, &reply).await?;
            streams.add_codecs(
                Keystream::new(&in_key, in_iv),
                Keystream::new(&out_key, out_iv),
            );
        }
        layer => {
            write_message(&mut streams.writer, &reply).await?;
            if let Some(layer) = layer {
                streams.add_layer(layer, WRAPPED_LEN_MAX);
            }
        }
    }
    Ok(())
}
