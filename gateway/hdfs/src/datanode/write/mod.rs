//! Receives a block. A packet is acknowledged only when its data is committed, and thus durable and visible.

mod stream;
#[cfg(test)]
mod tests;

use self::stream::{Committing, Handover, Sink, Stream};
use super::Connection;
use super::batch::BATCH_LEN;
use super::failure::{Failure, Result};
use super::packet::Crcs;
use crate::blocks::{Access, needs_standby};
use crate::gateway::Gateway;
use crate::proto::{BlockConstructionStage, BlockOpResponse, OpWriteBlock, TransferStatus};
use bytes::Bytes;
use quarry_client::LeasedWriter;
use quarry_monitor::Counter;
use std::future::pending;
use std::time::Duration;

/// Nodes in a pipeline. Every acknowledgement has a reply for each.
const NODES_MAX: usize = 32;

/// How often a write checks its standbys against the cached list of gateways.
const STANDBY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Serves a write, for all nodes of its pipeline.
pub(super) async fn write_block(connection: &mut Connection, op: OpWriteBlock) -> Result<()> {
    let (token, client) = connection.authorize(&op.header.base_header).await?;
    let Access::Write { generation } = token.access else {
        return Err(Failure::bad_token("does not allow writing"));
    };
    let limits = &connection.gateway.config.limits;
    let stream = Stream {
        block_start: token.block.start,
        crcs: Crcs::of(&op.requested_checksum)?,
        nodes: 1 + op.targets.len(),
        budget: connection.gateway.datanode.budget.of_user(token.uid),
        idle_timeout: limits.idle_timeout,
        stall_timeout: limits.stall_timeout,
    };
    if stream.nodes > NODES_MAX {
        return Err(Failure::invalid(format!(
            "a pipeline is limited to {NODES_MAX} nodes"
        )));
    }
    let inode = token.block.inode;
    let is_new = op.stage == BlockConstructionStage::PipelineSetupCreate as i32;
    let committed = if is_new && op.min_bytes_rcvd == 0 {
        // The first commit checks the lease.
        token.block.start
    } else {
        match client.write_lease(inode).await? {
            Some(lease) if lease.generation == generation => lease.length,
            _ => {
                let text = format!("the write lease on inode {inode} has ended");
                return Err(Failure::new(TransferStatus::Error, text));
            }
        }
    };
    let response = BlockOpResponse {
        first_bad_link: Some(String::new()),
        ..BlockOpResponse::default()
    };
    connection.respond(response).await?;
    let file = LeasedFile {
        writer: client.leased_writer(inode, generation, committed),
        written_bytes: &connection.gateway.metrics.written_bytes,
    };
    stream
        .run(
            &mut connection.streams.reader,
            &mut connection.streams.writer,
            file,
            handover(&connection.gateway, &op),
        )
        .await
}

fn handover<'a>(gateway: &'a Gateway, op: &'a OpWriteBlock) -> Handover<'a> {
    // Other clients may take any error for the end of the stream.
    let can_recover = op.header.client_name.starts_with("DFSClient_") && !op.targets.is_empty();
    let has_recovered = op.stage == BlockConstructionStage::PipelineSetupStreamingRecovery as i32;
    let no_standby = async {
        let peers = &gateway.peers;
        loop {
            tokio::time::sleep(STANDBY_CHECK_INTERVAL).await;
            if needs_standby(&op.targets, &peers.own(), &peers.live()) {
                break;
            }
        }
    };
    Handover {
        restart: if can_recover && has_recovered {
            Box::pin(gateway.stop.stopped())
        } else {
            Box::pin(pending())
        },
        no_standby: if can_recover { Box::pin(no_standby) } else { Box::pin(pending()) },
    }
}

/// The file that a block is written to.
struct LeasedFile<'a> {
    writer: LeasedWriter,
    written_bytes: &'a Counter,
}

impl Sink for LeasedFile<'_> {
    fn end(&self) -> u64 {
        self.writer.offset()
    }

    async fn start_commit(&mut self, pieces: Vec<Bytes>) -> quarry_common::Result<Committing> {
        let start = self.end();
        for piece in pieces {
            self.written_bytes.add(piece.len() as u64);
            self.writer.write(piece).await?;
        }
        // Java's packets are a little shorter than 64 KiB.
        let is_full_batch = self.end() - start >= BATCH_LEN as u64 * 9 / 10;
        let mut commit = self.writer.commit_step(is_full_batch);
        let committing: Committing = Box::pin(async move { commit.wait().await.map(drop) });
        Ok(committing)
    }
}
