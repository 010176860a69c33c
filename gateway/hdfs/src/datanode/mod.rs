//! The data transfer protocol: reading, writing and checksumming blocks.

mod batch;
pub(crate) mod budget;
pub(crate) mod checksum;
mod cipher;
mod failure;
mod handshake;
mod packet;
mod read;
mod readers;
pub(crate) mod source;
mod wire;
mod write;

pub(crate) use handshake::{MAGIC, get_data_encryption_key};

use self::budget::Budget;
use self::failure::{Failure, Result};
use self::readers::Readers;
use self::wire::{read_message, within, write_message};
use crate::auth::{GrantWatch, refusals};
use crate::blocks::{BlockId, BlockToken};
use crate::error::RemoteError;
use crate::gateway::Gateway;
use crate::listener::Slot;
use crate::proto::{BaseHeader, BlockOpResponse, OpTransferBlock, TransferStatus};
use crate::sasl::Protection;
use crate::sasl::stream::Streams;
use quarry_client::Client;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};

const VERSION: u16 = 28;

const WRITE_BLOCK: u8 = 80;
const READ_BLOCK: u8 = 81;
const BLOCK_CHECKSUM: u8 = 85;
const TRANSFER_BLOCK: u8 = 86;

/// The state that all data streams of a gateway share.
#[derive(Default)]
pub(crate) struct State {
    pub budget: Budget,
    readers: Readers,
}

/// A client's connection.
struct Connection {
    gateway: Arc<Gateway>,
    slot: Arc<Slot>,
    streams: Streams,
    peer: SocketAddr,
    grant: Arc<GrantWatch>,
    /// Whether the current operation has had its response. A later failure can only close the connection.
    has_responded: bool,
}

/// Serves a data transfer connection until it ends.
pub(crate) async fn serve(
    gateway: Arc<Gateway>,
    streams: Streams,
    peer: SocketAddr,
    slot: Arc<Slot>,
) -> io::Result<()> {
    let grant = Arc::new(GrantWatch::default());
    let mut connection = Connection {
        gateway: Arc::clone(&gateway),
        grant: Arc::clone(&grant),
        slot,
        streams,
        peer,
        has_responded: false,
    };
    let served = tokio::select! {
        served = Box::pin(connection.serve_operations()) => served,
        cause = grant.ended(&gateway.users) => Err(grant_ended(cause)),
    };
    match served {
        Ok(()) => {}
        Err(Failure::Connection(error)) => return Err(error),
        Err(Failure::Refused { status, message }) => {
            match status {
                TransferStatus::Error | TransferStatus::ErrorChecksum => {
                    connection.gateway.metrics.transfer_errors.add(1);
                    tracing::warn!(?peer, "a data transfer failed: {message}")
                }
                _ => tracing::debug!(?peer, "a data transfer was refused: {message}"),
            }
            let response = BlockOpResponse {
                status: status as i32,
                message: Some(message),
                ..BlockOpResponse::default()
            };
            if !connection.has_responded && connection.respond(response).await.is_err() {
                return Ok(());
            }
        }
    }
    connection.close().await;
    Ok(())
}

fn grant_ended(cause: RemoteError) -> Failure {
    Failure::new(TransferStatus::ErrorAccessToken, cause.message)
}

impl Connection {
    /// Runs the handshake if the client starts one, and refuses a plain connection where protection is required.
    async fn protect(&mut self) -> Result<()> {
        if self.streams.reader.fill_buf().await?.first() == MAGIC.first() {
            return handshake::run(&self.gateway, &mut self.streams).await;
        }
        if self.gateway.config.allows_plain() {
            return Ok(());
        }
        let levels = Protection::list(&self.gateway.config.protection);
        let text = format!(
            "a plain data connection is not allowed: set dfs.data.transfer.protection={levels}"
        );
        refusals::login(&self.gateway, self.peer, text.clone());
        Err(Failure::invalid(text))
    }

    /// Serves reads, after which the connection can be used again, and at most one other operation.
    async fn serve_operations(&mut self) -> Result<()> {
        let timeout = self.gateway.config.limits.handshake_timeout;
        within(timeout, self.protect()).await?;
        loop {
            self.has_responded = false;
            let mut start = [0; 3];
            within(timeout, self.streams.reader.read_exact(&mut start)).await?;
            let version = u16::from_be_bytes([start[0], start[1]]);
            if version != VERSION {
                let text =
                    format!("data transfer version {version} is not supported, only {VERSION}");
                return Err(Failure::new(TransferStatus::ErrorUnsupported, text));
            }
            match start[2] {
                READ_BLOCK => {
                    let op = within(timeout, read_message(&mut self.streams.reader)).await?;
                    read::read_block(self, op).await?;
                }
                WRITE_BLOCK => {
                    let op = within(timeout, read_message(&mut self.streams.reader)).await?;
                    return write::write_block(self, op).await;
                }
                BLOCK_CHECKSUM => {
                    let op = within(timeout, read_message(&mut self.streams.reader)).await?;
                    return checksum::block_checksum(self, op).await;
                }
                TRANSFER_BLOCK => {
                    let op: OpTransferBlock =
                        within(timeout, read_message(&mut self.streams.reader)).await?;
                    self.authorize(&op.header.base_header).await?;
                    // The new gateway of a pipeline can already read all that was acknowledged.
                    return self.respond(BlockOpResponse::default()).await;
                }
                other => {
                    let text = format!("data transfer operation {other} is not supported");
                    return Err(Failure::new(TransferStatus::ErrorUnsupported, text));
                }
            }
        }
    }

    /// Returns the token of an operation, and a client that acts as its user.
    async fn authorize(&self, header: &BaseHeader) -> Result<(BlockToken, Client)> {
        let token = match &header.token {
            Some(token) => BlockToken::verify(token, &self.gateway.signer).await,
            None => None,
        };
        let named = BlockId::of(&header.block).ok();
        let Some(token) = token.filter(|token| Some(token.block) == named) else {
            return Err(Failure::bad_token(
                "is missing, has expired or is not for this block",
            ));
        };
        let grant = token.grant();
        let users = &self.gateway.users;
        grant.verify(users).await.map_err(grant_ended)?;
        self.grant.set(grant);
        self.slot.establish();
        let client = self.gateway.client_of(token.uid, token.real_user).await;
        let client = client.map_err(|error| Failure::new(TransferStatus::Error, error.message))?;
        Ok((token, client))
    }

    /// Sends the response to the current operation. Its default status is success.
    async fn respond(&mut self, response: BlockOpResponse) -> Result<()> {
        self.has_responded = true;
        let timeout = self.gateway.config.limits.stall_timeout;
        within(timeout, write_message(&mut self.streams.writer, &response)).await
    }

    /// Waits for the client to close first. Closing with unread input would reset the connection, and could discard
    /// the last reply.
    async fn close(mut self) {
        let timeout = self.gateway.config.limits.handshake_timeout;
        let closing = async {
            self.streams.writer.shutdown().await?;
            tokio::io::copy_buf(&mut self.streams.reader, &mut tokio::io::sink()).await
        };
        let _closed = within(timeout, closing).await;
    }
}
