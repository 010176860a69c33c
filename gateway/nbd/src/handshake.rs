//! The handshake: the greeting, TLS, and the options that end with an attached export.
//!
//! It reads without a buffer, so no byte that was sent before `STARTTLS` can count as encrypted.

use crate::config::STALL_TIMEOUT;
use crate::exports::Device;
use crate::gateway::Gateway;
use crate::listener::Stream;
use crate::protocol::options::{self, ClientFlags, ClientOption, Refusal, Replies};
use crate::protocol::{Extensions, violation};
use quarry_client::escaped;
use quarry_common::{Code, Error, Result};
use std::io;
use std::time::Instant;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

const TLS_REQUIRED: &str = "this gateway requires TLS with a client certificate";

/// An export that a client has attached.
pub(crate) struct Attachment {
    pub device: Box<dyn Device>,
    pub extensions: Extensions,
    /// The export's name, for the log.
    pub name: String,
}

/// Greets a peer and, if the gateway has TLS, authenticates it. The caller limits the time.
pub(crate) async fn authenticate(
    gateway: &Gateway,
    mut stream: Stream,
) -> io::Result<(Stream, ClientFlags)> {
    send(&mut stream, options::GREETING).await?;
    let flags = ClientFlags::decode(stream.read_u32().await?)?;
    let Some(tls) = &gateway.tls else {
        return Ok((stream, flags));
    };
    loop {
        let (replies, option) = receive(&mut stream).await?;
        match option {
            ClientOption::StartTls => {
                send(&mut stream, &replies.ack()).await?;
                let accepting =
                    Box::pin(tokio_rustls::TlsAcceptor::from(tls.current()).accept(stream));
                let encrypted: Stream = Box::new(accepting.await?);
                return Ok((encrypted, flags));
            }
            ClientOption::Abort | ClientOption::ExportName(_) => {
                return Err(violation(TLS_REQUIRED));
            }
            _ => {
                let refusal = replies.refuse(Refusal::TlsRequired, TLS_REQUIRED);
                send(&mut stream, &refusal).await?;
            }
        }
    }
}

/// Answers options until the client attaches an export, or gives up. The final reply is returned unsent, so that the
/// caller closes the device however the connection ends.
pub(crate) async fn negotiate(
    gateway: &Gateway,
    stream: &mut Stream,
    flags: ClientFlags,
    peer: &str,
) -> io::Result<Option<(Attachment, Vec<u8>)>> {
    let mut negotiation = Negotiation {
        gateway,
        peer,
        structured_replies: false,
        block_status_for: None,
    };
    loop {
        let (replies, option) = receive(stream).await?;
        let reply = match option {
            ClientOption::Abort => {
                // The client need not wait for this reply.
                send(stream, &replies.ack()).await.ok();
                return Ok(None);
            }
            ClientOption::ExportName(name) => {
                let Ok(attached) = negotiation.attach(&name).await else {
                    return Ok(None);
                };
                let export = attached.device.export();
                let reply = options::export_name_reply(export, attached.extensions, flags);
                return Ok(Some((attached, reply)));
            }
            ClientOption::Go(name) => match negotiation.attach(&name).await {
                Ok(attached) => {
                    let replies = replies.export(attached.device.export(), attached.extensions);
                    return Ok(Some((attached, replies.ack())));
                }
                Err(error) => refuse(replies, &error),
            },
            ClientOption::Info(name) => match gateway.exports.describe(&name).await {
                Ok(export) => replies.export(export, negotiation.extensions(&name)).ack(),
                Err(error) => refuse(replies, &error),
            },
            ClientOption::List => match gateway.exports.list().await {
                Ok(names) => (names.iter())
                    .fold(replies, |replies, name| replies.name(name))
                    .ack(),
                Err(error) => replies.refuse(Refusal::Policy, &error.text),
            },
            ClientOption::StructuredReplies => {
                negotiation.structured_replies = true;
                replies.ack()
            }
            ClientOption::ListContexts { allocation } => replies.allocation(allocation).ack(),
            ClientOption::SetContexts { name, allocation } if negotiation.structured_replies => {
                negotiation.block_status_for = allocation.then_some(name);
                replies.allocation(allocation).ack()
            }
            ClientOption::SetContexts { .. } => {
                replies.refuse(Refusal::Invalid, "select structured replies first")
            }
            ClientOption::StartTls => match gateway.tls {
                Some(_) => replies.refuse(Refusal::Invalid, "TLS is already in use"),
                None => replies.refuse(Refusal::Policy, "this gateway has no TLS certificate"),
            },
            ClientOption::Unknown => replies.refuse(Refusal::Unsupported, "unknown option"),
            ClientOption::Malformed => replies.refuse(Refusal::Invalid, "malformed option"),
        };
        send(stream, &reply).await?;
    }
}

/// The selections of a client so far.
struct Negotiation<'a> {
    gateway: &'a Gateway,
    peer: &'a str,
    structured_replies: bool,
    /// The export for which the client has selected `base:allocation`.
    block_status_for: Option<Vec<u8>>,
}

impl Negotiation<'_> {
    fn extensions(&self, name: &[u8]) -> Extensions {
        Extensions {
            structured_replies: self.structured_replies,
            block_status: self.block_status_for.as_deref() == Some(name),
        }
    }

    async fn attach(&self, name: &[u8]) -> Result<Attachment> {
        let started = Instant::now();
        let attached = self.gateway.exports.attach(name).await;
        let code = (attached.as_ref().err()).map(|error| format!("{:?}", error.code));
        let requests = &self.gateway.metrics.requests;
        requests.observe("attach", started.elapsed(), code);
        // Some clients do not show the reason of a refusal.
        let device = attached
            .inspect_err(|error| tracing::warn!(peer = self.peer, "cannot attach: {error}"))?;
        Ok(Attachment {
            device,
            extensions: self.extensions(name),
            name: escaped(name),
        })
    }
}

fn refuse(replies: Replies, error: &Error) -> Vec<u8> {
    let refusal = match error.code {
        Code::Locked | Code::AccessDenied | Code::NotPermitted | Code::WrongRole => Refusal::Policy,
        _ => Refusal::Unknown,
    };
    replies.refuse(refusal, &error.text)
}

/// Returns the next option, and the builder of its replies.
async fn receive(stream: &mut Stream) -> io::Result<(Replies, ClientOption)> {
    let mut header = [0; options::HEADER_LEN];
    timeout(STALL_TIMEOUT, stream.read_exact(&mut header)).await??;
    let (code, len) = options::decode_header(&header)?;
    let mut data = vec![0; len];
    timeout(STALL_TIMEOUT, stream.read_exact(&mut data)).await??;
    Ok((Replies::new(code), ClientOption::decode(code, &data)))
}

pub(crate) async fn send(stream: &mut Stream, bytes: &[u8]) -> io::Result<()> {
    timeout(STALL_TIMEOUT, stream.write_all(bytes)).await??;
    timeout(STALL_TIMEOUT, stream.flush()).await?
}
