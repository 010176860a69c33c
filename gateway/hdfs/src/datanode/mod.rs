//! The data transfer protocol: reading, writing and checksumming blocks.

mod batch;
mod budget;
mod checksum;
mod failure;
mod packet;
mod read;
mod readers;
mod source;
mod wire;
mod write;

use self::budget::Budget;
use self::failure::{Failure, Result};
use self::readers::Readers;
use self::wire::{read_message, within, write_message};
use crate::blocks::{BlockId, BlockToken};
use crate::gateway::Gateway;
use crate::listener::Slot;
use crate::proto::{BaseHeader, BlockOpResponse, OpTransferBlock, TransferStatus};
use quarry_client::Client;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

const VERSION: u16 = 28;

const WRITE_BLOCK: u8 = 80;
const READ_BLOCK: u8 = 81;
const BLOCK_CHECKSUM: u8 = 85;
const TRANSFER_BLOCK: u8 = 86;

/// The state that all data streams of a gateway share.
#[derive(Default)]
pub(crate) struct State {
    budget: Budget,
    readers: Readers,
}

/// A client's connection.
struct Connection {
    gateway: Arc<Gateway>,
    slot: Arc<Slot>,
    input: BufReader<OwnedReadHalf>,
    output: OwnedWriteHalf,
    /// Whether the current operation has had its response. A later failure can only close the connection.
    has_responded: bool,
}

/// Serves a data transfer connection until it ends.
pub(crate) async fn serve(gateway: Arc<Gateway>, stream: TcpStream, slot: Arc<Slot>) {
    let peer = stream.peer_addr().ok();
    let (input, output) = stream.into_split();
    let mut connection = Connection {
        gateway,
        slot,
        input: BufReader::new(input),
        output,
        has_responded: false,
    };
    let served = Box::pin(connection.serve_operations()).await;
    match served {
        Ok(()) => {}
        Err(Failure::Connection(error)) => {
            tracing::debug!(?peer, %error, "a data connection ended");
            return;
        }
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
                return;
            }
        }
    }
    connection.close().await;
}

impl Connection {
    /// Serves reads, after which the connection can be used again, and at most one other operation.
    async fn serve_operations(&mut self) -> Result<()> {
        let timeout = self.gateway.config.limits.handshake_timeout;
        loop {
            self.has_responded = false;
            let mut start = [0; 3];
            within(timeout, self.input.read_exact(&mut start)).await?;
            let version = u16::from_be_bytes([start[0], start[1]]);
            if version != VERSION {
                let text =
                    format!("data transfer version {version} is not supported, only {VERSION}");
                return Err(Failure::new(TransferStatus::ErrorUnsupported, text));
            }
            match start[2] {
                READ_BLOCK => {
                    let op = within(timeout, read_message(&mut self.input)).await?;
                    read::read_block(self, op).await?;
                }
                WRITE_BLOCK => {
                    let op = within(timeout, read_message(&mut self.input)).await?;
                    return write::write_block(self, op).await;
                }
                BLOCK_CHECKSUM => {
                    let op = within(timeout, read_message(&mut self.input)).await?;
                    return checksum::block_checksum(self, op).await;
                }
                TRANSFER_BLOCK => {
                    let op: OpTransferBlock =
                        within(timeout, read_message(&mut self.input)).await?;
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
        self.slot.establish();
        let client = self.gateway.client_of(token.uid).await;
        let client = client.map_err(|error| Failure::new(TransferStatus::Error, error.message))?;
        Ok((token, client))
    }

    /// Sends the response to the current operation. Its default status is success.
    async fn respond(&mut self, response: BlockOpResponse) -> Result<()> {
        self.has_responded = true;
        let timeout = self.gateway.config.limits.stall_timeout;
        within(timeout, write_message(&mut self.output, &response)).await
    }

    /// Waits for the client to close first. Closing with unread input would reset the connection, and could discard
    /// the last reply.
    async fn close(mut self) {
        let timeout = self.gateway.config.limits.handshake_timeout;
        let closing = async {
            self.output.shutdown().await?;
            tokio::io::copy_buf(&mut self.input, &mut tokio::io::sink()).await
        };
        let _closed = within(timeout, closing).await;
    }
}
