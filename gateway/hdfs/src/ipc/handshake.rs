//! The start of a connection: its preamble, an optional SASL negotiation, and its context.

use super::frame::{CONTEXT_ID, Close, Frame, HANDSHAKE_LEN_MAX, SASL_ID, UNKNOWN_ID, VERSION};
use super::{Backend, negotiation};
use crate::auth::policy::check_name;
use crate::config::Limits;
use crate::error::{Class, Result};
use crate::proto::{IpcConnectionContext, RpcErrorCode};
use crate::sasl::stream::Streams;
use std::io;
use tokio::io::AsyncReadExt;

const MAGIC: [u8; 4] = *b"hrpc";

/// The last byte of the preamble.
const WITHOUT_SASL: u8 = 0;
const WITH_SASL: u8 = SASL_ID as u8;

/// Runs the handshake, and returns the authenticated user.
pub(super) async fn run<B: Backend>(
    backend: &B,
    streams: &mut Streams,
    limits: &Limits,
) -> Result<B::Session, Close> {
    let mut preamble = [0; 7];
    streams.reader.read_exact(&mut preamble).await?;
    let wrapped_len_max = (limits.request_len + HANDSHAKE_LEN_MAX) as usize;
    let authenticated = if uses_sasl(preamble)? {
        negotiation::run(backend, streams, wrapped_len_max).await?
    } else {
        None
    };
    let context = Frame::expect(&mut streams.reader, CONTEXT_ID)
        .await?
        .message()?;
    match admit(backend, authenticated, context).await {
        Ok(session) => Ok(session),
        Err(error) => {
            // The context has no response, and the Go client only reports an error that has the id of its call.
            let first_call = Frame::read_early(&mut streams.reader).await.ok();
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
        let code = RpcErrorCode::FatalVersionMismatch;
        let error = Class::VersionMismatch.error(text);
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

/// Applies the names in the context. With both, the real user logs in and impersonates the effective one.
async fn admit<B: Backend>(
    backend: &B,
    authenticated: Option<B::Session>,
    context: IpcConnectionContext,
) -> Result<B::Session> {
    let names = context.user_info.unwrap_or_default();
    let effective = check_name(names.effective_user.as_deref().unwrap_or(""))?;
    let real = check_name(names.real_user.as_deref().unwrap_or(""))?;
    let session = match (authenticated, real, effective) {
        (Some(session), ..) => session,
        (None, "", "") => return Err(Class::AccessControl.error("the connection names no user")),
        (None, "", name) | (None, name, _) => backend.log_in_by_name(name).await?,
    };
    backend.act_as(session, effective).await
}
