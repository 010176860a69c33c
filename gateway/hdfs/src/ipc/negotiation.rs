//! The SASL negotiation of an IPC connection, and the frames in which its security layer travels.

use super::Backend;
use super::frame::{self, Close, Frame, SASL_ID};
use crate::auth::kerberos::Acceptor;
use crate::error::{Class, RemoteError};
use crate::proto::{RpcRequestHeader, RpcSasl, SaslAuth, SaslState};
use crate::sasl::digest::DigestChallenge;
use crate::sasl::stream::Streams;
use crate::sasl::{Layer, Protection, rejected};
use bytes::Bytes;
use prost::Message;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;

const REALM: &str = "default";

/// The ways in which a peer may log in, besides tokens.
pub(crate) struct Offer<'a> {
    pub simple: bool,
    pub kerberos: Option<&'a Arc<Acceptor>>,
    pub protection: &'a [Protection],
}

impl Offer<'_> {
    /// Clients take the first method that they have credentials for.
    fn message(&self, challenge: &DigestChallenge) -> RpcSasl {
        let method = |method: &str, mechanism: &str, protocol: &str, server: &str| SaslAuth {
            method: method.to_owned(),
            mechanism: mechanism.to_owned(),
            protocol: Some(protocol.to_owned()),
            server_id: Some(server.to_owned()),
            challenge: None,
        };
        let mut auths = vec![SaslAuth {
            challenge: Some(challenge.to_bytes(REALM)),
            ..method("TOKEN", "DIGEST-MD5", "", REALM)
        }];
        let principal = self.kerberos.map(|acceptor| &acceptor.principal);
        auths.extend(principal.map(|own| method("KERBEROS", "GSSAPI", &own.service, &own.host)));
        auths.extend(self.simple.then(|| SaslAuth {
            method: "SIMPLE".to_owned(),
            ..SaslAuth::default()
        }));
        RpcSasl {
            auths,
            ..message(SaslState::Negotiate, None)
        }
    }
}

fn message(state: SaslState, token: Option<Vec<u8>>) -> RpcSasl {
    RpcSasl {
        state: state as i32,
        token,
        ..RpcSasl::default()
    }
}

fn encode(message: &RpcSasl) -> Vec<u8> {
    let request = RpcRequestHeader {
        call_id: SASL_ID,
        retry_count: Some(-1),
        ..RpcRequestHeader::default()
    };
    frame::response(&request, &Ok(message.encode_to_vec()))
}

fn token_of(message: RpcSasl, state: SaslState) -> Result<Vec<u8>, Close> {
    if message.state == state as i32 {
        Ok(message.token.unwrap_or_default())
    } else {
        Err(Close::violation(
            SASL_ID,
            format!("expected the SASL state {state:?}"),
        ))
    }
}

fn refuse(error: RemoteError) -> Close {
    Close::unauthorized(SASL_ID, error)
}

/// Sends a message and reads the next one. A client that cannot continue closes the connection without a reason.
async fn exchange(
    streams: &mut Streams,
    offer: &Offer<'_>,
    message: RpcSasl,
) -> Result<RpcSasl, Close> {
    streams.writer.write_all(&encode(&message)).await?;
    match Frame::expect(&mut streams.reader, SASL_ID).await {
        Err(Close::Broken(_)) => Err(rejected(format!(
            "the client gave up the login: it has no valid ticket or token, cannot reach its KDC, or lacks hadoop.rpc.protection={}",
            Protection::list(offer.protection)
        )).into()),
        frame => frame?.message(),
    }
}

async fn challenge(
    streams: &mut Streams,
    offer: &Offer<'_>,
    token: Vec<u8>,
) -> Result<Vec<u8>, Close> {
    token_of(
        exchange(streams, offer, message(SaslState::Challenge, Some(token))).await?,
        SaslState::Response,
    )
}

/// Authenticates the peer, and adds the negotiated layer to `streams`. Returns `None` if the client chooses SIMPLE.
pub(super) async fn run<B: Backend>(
    backend: &B,
    streams: &mut Streams,
    wrapped_len_max: usize,
) -> Result<Option<B::Session>, Close> {
    let offer = backend.offer();
    let digest = DigestChallenge::new(rand::random(), offer.protection);
    let mut first: RpcSasl = Frame::expect(&mut streams.reader, SASL_ID)
        .await?
        .message()?;
    if first.state == SaslState::Negotiate as i32 {
        first = exchange(streams, &offer, offer.message(&digest)).await?;
    }
    let method = first.auths.first().map(|auth| auth.method.clone());
    let token = token_of(first, SaslState::Initiate)?;
    let (session, layer) = match (method.as_deref(), offer.kerberos) {
        // The client continues without waiting for a reply.
        (Some("SIMPLE"), _) => return Ok(None),
        (Some("TOKEN"), _) => {
            let response = digest.parse_response(&token).map_err(refuse)?;
            let (session, verified) = backend.log_in_by_token(&response).await.map_err(refuse)?;
            // Hadoop sends the proof with its Success. The Go client needs it as a Challenge, which all others also accept.
            challenge(streams, &offer, verified.proof.into_bytes()).await?;
            (session, verified.layer)
        }
        (Some("KERBEROS"), Some(acceptor)) => {
            let mut ticket = acceptor.accept(token).await.map_err(refuse)?;
            let session = backend
                .log_in_by_ticket(&ticket.user)
                .await
                .map_err(refuse)?;
            if !ticket.reply.is_empty() {
                challenge(streams, &offer, std::mem::take(&mut ticket.reply)).await?;
            }
            let answer = challenge(
                streams,
                &offer,
                ticket.offer(offer.protection).map_err(refuse)?,
            )
            .await?;
            (
                session,
                ticket.conclude(offer.protection, &answer).map_err(refuse)?,
            )
        }
        _ => {
            let text = "the gateway does not offer this authentication method: Kerberos needs its flag --keytab";
            return Err(refuse(Class::AccessControl.error(text)));
        }
    };
    streams
        .writer
        .write_all(&encode(&message(SaslState::Success, None)))
        .await?;
    if let Some(layer) = layer {
        streams.add_layer(in_frames(layer), wrapped_len_max);
    }
    Ok(Some(session))
}

/// Puts each wrapped message into a SASL frame, whose length the stream adds. A client's frames need not end with a call.
fn in_frames(
    Layer {
        mut wrap,
        mut unwrap,
    }: Layer,
) -> Layer {
    Layer {
        wrap: Box::new(move |bytes| {
            Ok(encode(&message(SaslState::Wrap, Some(wrap(bytes)?))).split_off(4))
        }),
        unwrap: Box::new(move |bytes| {
            let token = Frame::parse(Bytes::copy_from_slice(bytes))
                .and_then(|mut frame| token_of(frame.message()?, SaslState::Wrap));
            unwrap(&token.map_err(|_| rejected("a plain frame arrived on a protected connection"))?)
        }),
    }
}
