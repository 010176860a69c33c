//! The start of a connection: its preamble, an optional SASL negotiation, and its context.

use super::Backend;
use super::frame::{self, CONTEXT_ID, Close, Frame, SASL_ID, SMALL_LEN, UNKNOWN_ID, VERSION};
use crate::auth::{DigestChallenge, REALM};
use crate::error::{Class, Result};
use crate::proto::{IpcConnectionContext, RpcErrorCode, RpcSasl, SaslAuth, SaslState};
use prost::Message;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const MAGIC: [u8; 4] = *b"hrpc";

/// The last byte of the preamble.
const WITHOUT_SASL: u8 = 0;
const WITH_SASL: u8 = SASL_ID as u8;

const USER_NAME_LEN_MAX: usize = 256;

/// Runs the handshake, and returns the authenticated user.
pub(super) async fn run<B: Backend>(
    backend: &B,
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
) -> Result<B::Session, Close> {
    let mut preamble = [0; 7];
    reader.read_exact(&mut preamble).await?;
    let by_token = match uses_sasl(preamble)? {
        true => negotiate(backend, reader, writer).await?,
        false => None,
    };
    let context: IpcConnectionContext = expect(reader, CONTEXT_ID).await?.message()?;
    let session = match (claimed_name(&context), by_token) {
        (Err(error), _) => Err(error),
        // The token alone says who the user is. Some clients also send the name of their OS user.
        (Ok(_), Some(session)) => Ok(session),
        (Ok(""), None) => Err(Class::AccessControl.error("the connection names no user")),
        (Ok(name), None) => backend.log_in_by_name(name).await,
    };
    match session {
        Ok(session) => Ok(session),
        Err(error) => {
            // The context has no response, and the Go client only reports an error that has the id of its call.
            let first_call = read(reader).await.ok();
            let call_id = first_call.map_or(CONTEXT_ID, |frame| frame.header.call_id);
            Err(Close::unauthorized(call_id, error))
        }
    }
}

fn uses_sasl(preamble: [u8; 7]) -> Result<bool, Close> {
    let [magic @ .., version, _service_class, authentication] = preamble;
    if magic != MAGIC {
        return Err(io::Error::other("not Hadoop IPC").into());
    }
    if version != VERSION {
        let text = format!("the client speaks IPC version {version}, and the gateway {VERSION}");
        let (code, error) = (
            RpcErrorCode::FatalVersionMismatch,
            Class::VersionMismatch.error(text),
        );
        return Err(Close::fatal(UNKNOWN_ID, code, error));
    }
    match authentication {
        WITHOUT_SASL => Ok(false),
        WITH_SASL => Ok(true),
        other => Err(Close::violation(
            UNKNOWN_ID,
            format!("unknown authentication protocol {other}"),
        )),
    }
}

fn claimed_name(context: &IpcConnectionContext) -> Result<&str> {
    let Some(user) = &context.user_info else {
        return Ok("");
    };
    let name = user.effective_user.as_deref().unwrap_or("");
    let real = user.real_user.as_deref().unwrap_or("");
    let text = if name.len() > USER_NAME_LEN_MAX || name.contains(char::is_control) {
        format!("a user name is limited to {USER_NAME_LEN_MAX} bytes of printable text")
    } else if !real.is_empty() && real != name {
        format!(
            "{real:?} may not impersonate '{name}': a Quarry gateway has no proxy users, so turn off impersonation (doAs)"
        )
    } else {
        return Ok(name);
    };
    Err(Class::AccessControl.error(text))
}

async fn read(reader: &mut (impl AsyncRead + Unpin)) -> Result<Frame, Close> {
    let len = frame::read_len(reader, SMALL_LEN).await?;
    Frame::read(reader, len).await
}

async fn expect(reader: &mut (impl AsyncRead + Unpin), call_id: i32) -> Result<Frame, Close> {
    let frame = read(reader).await?;
    match frame.header.call_id {
        found if found == call_id => Ok(frame),
        found => Err(Close::violation(
            found,
            format!("the handshake is incomplete: expected call id {call_id}, not {found}"),
        )),
    }
}

async fn send(
    writer: &mut (impl AsyncWrite + Unpin),
    request: &Frame,
    state: SaslState,
    message: RpcSasl,
) -> io::Result<()> {
    let state = state as i32;
    let body = RpcSasl { state, ..message }.encode_to_vec();
    let bytes = frame::response(&request.header, &Ok(body));
    writer.write_all(&bytes).await
}

/// Clients take the first method that they have credentials for.
fn offer(challenge: &DigestChallenge, with_simple: bool) -> RpcSasl {
    let mut auths = vec![SaslAuth {
        method: "TOKEN".to_owned(),
        mechanism: "DIGEST-MD5".to_owned(),
        protocol: Some(String::new()),
        server_id: Some(REALM.to_owned()),
        challenge: Some(challenge.to_bytes()),
    }];
    if with_simple {
        auths.push(SaslAuth {
            method: "SIMPLE".to_owned(),
            ..SaslAuth::default()
        });
    }
    RpcSasl {
        auths,
        ..RpcSasl::default()
    }
}

fn check_state(message: &RpcSasl, state: SaslState) -> Result<(), Close> {
    match message.state == state as i32 {
        true => Ok(()),
        false => Err(Close::violation(
            SASL_ID,
            format!("expected the SASL state {state:?}"),
        )),
    }
}

/// Returns `None` if the client chooses SIMPLE.
async fn negotiate<B: Backend>(
    backend: &B,
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
) -> Result<Option<B::Session>, Close> {
    let refuse = |error| Close::unauthorized(SASL_ID, error);
    let challenge = DigestChallenge::new(rand::random());
    let mut frame = expect(reader, SASL_ID).await?;
    let mut message: RpcSasl = frame.message()?;
    if message.state == SaslState::Negotiate as i32 {
        let offer = offer(&challenge, backend.offers_simple());
        send(writer, &frame, SaslState::Negotiate, offer).await?;
        frame = expect(reader, SASL_ID).await?;
        message = frame.message()?;
    }
    check_state(&message, SaslState::Initiate)?;
    match message.auths.first().map(|auth| auth.method.as_str()) {
        Some("TOKEN") => {}
        // The client continues without waiting for a reply.
        Some("SIMPLE") => return Ok(None),
        _ => {
            let text =
                "a Quarry gateway supports only tokens and SIMPLE authentication, not Kerberos";
            return Err(refuse(Class::AccessControl.error(text)));
        }
    }
    let response = challenge.parse_response(message.token.as_deref().unwrap_or(&[]));
    let response = response.map_err(refuse)?;
    let (session, proof) = backend.log_in_by_token(&response).await.map_err(refuse)?;
    // Hadoop sends the proof with its Success. The Go client needs it as a Challenge, which all others also accept.
    let proof = RpcSasl {
        token: Some(proof.into_bytes()),
        ..RpcSasl::default()
    };
    send(writer, &frame, SaslState::Challenge, proof).await?;
    frame = expect(reader, SASL_ID).await?;
    check_state(&frame.message()?, SaslState::Response)?;
    send(writer, &frame, SaslState::Success, RpcSasl::default()).await?;
    Ok(Some(session))
}
