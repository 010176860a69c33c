//! The three parts of a write, which run concurrently: receiving packets, committing them, and acknowledging them.

use crate::datanode::batch::{BATCH_LEN, Batch};
use crate::datanode::budget::{Budget, FREE_LEN, Permit};
use crate::datanode::failure::{Failure, Result};
use crate::datanode::packet::{Crcs, HEARTBEAT, Packet, read_packet};
use crate::datanode::wire::within;
use crate::proto::{PipelineAck, TransferStatus};
use bytes::Bytes;
use prost::Message;
use quarry_common::task::{self, BoxFuture};
use std::pin::Pin;
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Commits in flight behind the oldest one. Further packets share the next commit.
const QUEUED_COMMITS_MAX: usize = 3;

/// The sequence number of an acknowledgement that reports a failure of the stream.
const NO_PACKET: i64 = -2;

/// Completes when a commit is durable.
pub(super) type Committing = Pin<Box<dyn Future<Output = quarry_common::Result<()>> + Send>>;

/// The file that a stream continues.
pub(super) trait Sink {
    /// The file offset of the next byte.
    fn end(&self) -> u64;

    /// Appends data and starts to commit it.
    fn start_commit(
        &mut self,
        pieces: Vec<Bytes>,
    ) -> impl Future<Output = quarry_common::Result<Committing>> + Send;
}

/// The new data of a batch. It stays in the gateway until the commit starts, so a slow client occupies no dataserver.
struct Buffered {
    pieces: Vec<Bytes>,
    /// The file offset of the next byte.
    end: u64,
    permits: Vec<Permit>,
}

/// The packets of a commit in flight.
struct Pending {
    seqnos: Vec<i64>,
    commit: JoinHandle<quarry_common::Result<()>>,
}

/// Events on which the client is asked to rebuild its pipeline.
pub(super) struct Handover<'a> {
    /// The gateway is stopping.
    pub restart: BoxFuture<'a, ()>,
    /// No other node of the pipeline could take over.
    pub no_standby: BoxFuture<'a, ()>,
}

/// The settings of one write.
pub(super) struct Stream {
    /// The file offset of the block.
    pub block_start: u64,
    pub crcs: Crcs,
    /// The nodes of the pipeline, including this one.
    pub nodes: usize,
    pub budget: Budget,
    pub idle_timeout: Duration,
    pub stall_timeout: Duration,
}

impl Stream {
    /// Runs until the block's last packet is acknowledged, or the client closes the connection.
    pub async fn run(
        &self,
        input: &mut (impl AsyncBufRead + Unpin),
        output: &mut (impl AsyncWrite + Unpin),
        sink: impl Sink,
        handover: Handover<'_>,
    ) -> Result<()> {
        let (received, to_commit) = mpsc::channel(1);
        let (committing, to_acknowledge) = mpsc::channel(QUEUED_COMMITS_MAX);
        let heartbeat = Notify::new();
        let outcome = tokio::try_join!(
            self.receive(input, received, &heartbeat),
            self.commit(sink, to_commit, committing),
            self.acknowledge(output, to_acknowledge, &heartbeat, handover),
        );
        if let Some(status) = outcome.as_ref().err().and_then(Failure::status) {
            let _sent = self.send_acks(output, &[NO_PACKET], 0, status).await;
        }
        outcome.map(drop)
    }

    async fn receive(
        &self,
        input: &mut (impl AsyncBufRead + Unpin),
        received: mpsc::Sender<Packet>,
        heartbeat: &Notify,
    ) -> Result<()> {
        while !within(self.idle_timeout, input.fill_buf())
            .await?
            .is_empty()
        {
            let packet = read_packet(input, self.crcs, &self.budget, self.stall_timeout).await?;
            if packet.header.seqno == HEARTBEAT {
                heartbeat.notify_one();
                continue;
            }
            let is_last = packet.header.last_packet_in_block;
            if received.send(packet).await.is_err() || is_last {
                break;
            }
        }
        Ok(())
    }

    async fn commit(
        &self,
        mut sink: impl Sink,
        mut packets: mpsc::Receiver<Packet>,
        committing: mpsc::Sender<Pending>,
    ) -> Result<()> {
        let mut batch = Batch::default();
        loop {
            let Some(first) = packets.recv().await else {
                return Ok(());
            };
            // A whole batch is reserved at once. Streams that competed packet by packet would commit tiny batches.
            let mut reserved = self.budget.for_commit(BATCH_LEN + FREE_LEN).await;
            let mut buffered = Buffered {
                pieces: Vec::new(),
                end: sink.end(),
                permits: Vec::new(),
            };
            self.add(first, &mut batch, &mut buffered)?;
            let slot = loop {
                let due_at = batch.due_at;
                let ready = async {
                    // Even a timer that has expired would wait for its next tick.
                    if let Some(due_at) = due_at.filter(|at| *at > Instant::now()) {
                        tokio::time::sleep_until(due_at).await;
                    }
                    committing.reserve().await
                };
                let packet = tokio::select! {
                    biased;
                    packet = packets.recv(), if !batch.is_full() => packet,
                    slot = ready => break slot,
                };
                let Some(packet) = packet else {
                    return Ok(());
                };
                self.add(packet, &mut batch, &mut buffered)?;
            };
            let Ok(slot) = slot else {
                return Ok(());
            };
            let mut permits = buffered.permits;
            permits.extend(reserved.split(batch.len.min(reserved.num_permits())));
            drop(reserved);
            permits.extend(self.budget.for_upload(batch.len).await);
            let durable = sink.start_commit(buffered.pieces).await?;
            // The permits are returned when the commit ends, whether or not the client is still there.
            let commit = task::spawn(async move {
                let _permits = permits;
                durable.await
            });
            let seqnos = batch.finish();
            slot.send(Pending { seqnos, commit });
        }
    }

    /// Keeps the new bytes of a packet. Clients send the start of a piece again after a flush, and all that was not
    /// acknowledged after a failure.
    fn add(&self, packet: Packet, batch: &mut Batch, buffered: &mut Buffered) -> Result<()> {
        let offset = self.block_start + packet.header.offset_in_block as u64;
        let Some(known) = buffered.end.checked_sub(offset) else {
            return Err(Failure::invalid(format!(
                "a packet starts at offset {offset} of the file, after its end at {}",
                buffered.end
            )));
        };
        if known < packet.data.len() as u64 {
            buffered.pieces.push(packet.data.slice(known as usize..));
            buffered.end = offset + packet.data.len() as u64;
        }
        buffered.permits.extend(packet.permit);
        batch.add(&packet.header, self.crcs.piece_len, Instant::now());
        Ok(())
    }

    /// Acknowledges packets in order. Heartbeats overtake them, so that a slow commit is not taken for a dead gateway.
    async fn acknowledge(
        &self,
        output: &mut (impl AsyncWrite + Unpin),
        mut commits: mpsc::Receiver<Pending>,
        heartbeat: &Notify,
        mut handover: Handover<'_>,
    ) -> Result<()> {
        let mut oldest = None;
        let mut is_idle = true;
        loop {
            let seqnos = tokio::select! {
                biased;
                // Java's writer allows few recoveries without an acknowledged packet between them, but does not count
                // an announced restart. A busy writer is not told, since it would wait for a gateway on its own host.
                () = &mut handover.restart, if is_idle => {
                    return Err(Failure::new(TransferStatus::OobRestart, "the gateway is stopping"));
                }
                () = &mut handover.no_standby => {
                    self.send_acks(output, &[NO_PACKET], self.nodes - 1, TransferStatus::Error).await?;
                    // The client closes first. A failed write would make it blame this gateway instead.
                    while next_committed(&mut commits, &mut oldest).await?.is_some() {}
                    return Ok(());
                }
                () = heartbeat.notified() => vec![HEARTBEAT],
                committed = next_committed(&mut commits, &mut oldest) => match committed? {
                    Some(seqnos) => seqnos,
                    None => return Ok(()),
                },
            };
            is_idle &= seqnos == [HEARTBEAT];
            self.send_acks(output, &seqnos, 0, TransferStatus::Success)
                .await?;
        }
    }

    /// Sends `status` for one node, and success for the rest of the pipeline, at which the client may continue.
    async fn send_acks(
        &self,
        output: &mut (impl AsyncWrite + Unpin),
        seqnos: &[i64],
        node: usize,
        status: TransferStatus,
    ) -> Result<()> {
        let mut ack = PipelineAck {
            reply: vec![TransferStatus::Success as i32; self.nodes],
            ..PipelineAck::default()
        };
        ack.reply[node] = status as i32;
        let mut bytes = Vec::new();
        for seqno in seqnos {
            ack.seqno = *seqno;
            bytes.extend(ack.encode_length_delimited_to_vec());
        }
        within(self.stall_timeout, output.write_all(&bytes)).await?;
        within(self.stall_timeout, output.flush()).await
    }
}

/// Waits for the oldest commit, and returns its packets. Cancel-safe, since the commit is kept in `oldest`.
async fn next_committed(
    commits: &mut mpsc::Receiver<Pending>,
    oldest: &mut Option<Pending>,
) -> Result<Option<Vec<i64>>> {
    if oldest.is_none() {
        *oldest = commits.recv().await;
    }
    if let Some(pending) = oldest.as_mut() {
        (&mut pending.commit).await??;
    }
    Ok(oldest.take().map(|pending| pending.seqnos))
}
