//! Drives the state machine in [`super::core`] with one hop's streams and disk.
//!
//! Four loops run in one task. One reads from the previous hop, one reads the next member's
//! replies, and one feeds the disk. The fourth owns the state machine: it takes their events and
//! executes the resulting actions. When it ends, the others are dropped, and a dropped chunk writer
//! ends the chunk at its last flush.

use super::admit::{self, Admitted, Next};
use super::core::{AckPermit, Action, Core, SyncPoint};
use super::rotation::Forwarded;
use crate::disk::{ChunkWriter, Disk};
use crate::node::Node;
use crate::node::caller::Caller;
use crate::node::overload::TransferTurn;
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::ids::DiskId;
use quarry_common::limits::{FLUSHES_MAX, FRAME_LEN_MAX, STREAM_SILENCE_MAX};
use quarry_common::net::{BulkReader, BulkWriter, Peer, StreamType};
use quarry_common::trace::{self, Phase};
use quarry_common::wire::data::frame::{self, HEAD_LEN, Head};
use quarry_common::wire::data::{DataRequest, WriteChunk, WriteReply};
use quarry_common::{Code, Error, Result};
use std::time::Duration;
use tokio::sync::mpsc;

/// Data is forwarded in slices of this size while the rest of its frame arrives. The last slice
/// waits for the frame's checksum, so a damaged frame is never forwarded whole.
const SLICE_LEN: usize = 256 << 10;

/// The alignment of the buffer in which a slice is gathered. It suits direct IO, so the disk writes without a copy.
const SLICE_ALIGNMENT: usize = 4 << 10;

/// Limit on slices queued for forwarding. With the disk queue and the connection windows, this
/// bounds a stream to a few MiB.
const SLICES_WAITING: usize = 4;

/// The timeout for a sync point to become durable and be acknowledged.
const SYNC_WAIT: Duration = Duration::from_secs(30);

/// The timeout for connecting to the next member.
const CONNECT_WAIT: Duration = Duration::from_secs(3);

/// A stream frees its slots when its writer has sent nothing for this long.
const PAUSED_AFTER: Duration = Duration::from_millis(20);

/// Input from the previous hop.
enum Arrival {
    Head(Head, Vec<Crc>),
    /// A slice of the current frame's data.
    Slice(Bytes),
}

/// An operation for the disk.
enum DiskWork {
    Append(Vec<Bytes>, Vec<Crc>),
    Sync(SyncPoint),
}

/// Serves one stream on which a chunk is written, from its header to its end.
pub async fn serve(
    node: &Node,
    caller: Caller,
    header: WriteChunk,
    reader: BulkReader,
    writer: BulkWriter,
) {
    serve_rotated(node, caller, None, header, reader, writer).await;
}

/// Like [`serve`], with the head that a forwarded header names.
pub(crate) async fn serve_rotated(
    node: &Node,
    caller: Caller,
    head: Option<DiskId>,
    header: WriteChunk,
    reader: BulkReader,
    mut writer: BulkWriter,
) {
    trace::describe_write_stream(&header);
    let Ok(_permit) = node.write_streams.try_acquire() else {
        let error = Error::new(
            Code::Overloaded,
            "this dataserver has reached its limit of concurrent chunk writes",
        );
        return answer_failure(&mut writer, Some(header.target.disk), error).await;
    };
    let (disk, pool) = (header.target.disk, header.target.pool);
    let members = (node.membership.map().pool(pool)).map_or(1, |pool| pool.redundancy.members());
    let _share = match node.queues.write_stream(caller, members).await {
        Ok(share) => share,
        Err(error) => return answer_failure(&mut writer, Some(disk), error).await,
    };
    let turn = node.queues.transfer(caller, disk, header.capacity);
    match Hop::start(node, caller, head, &header).await {
        Ok(hop) => Box::pin(hop.run(node, turn, reader, writer)).await,
        Err((disk, error)) => answer_failure(&mut writer, Some(disk), error).await,
    }
}

async fn answer_failure(writer: &mut BulkWriter, disk: Option<DiskId>, error: Error) {
    tracing::debug!("a chunk write failed at disk {disk:?}: {error}");
    trace::fail(error.code);
    let reply = WriteReply::Failed { disk, error };
    let sent = async {
        writer.write_message(&reply).await?;
        writer.finish()
    };
    if let Err(error) = sent.await {
        tracing::debug!("cannot report a failure to the writer: {error}");
    }
}

/// The stream to the next member.
struct Downstream {
    peer: Peer,
    reader: BulkReader,
    writer: BulkWriter,
}

/// A hop that is ready to run.
struct Hop {
    is_head: bool,
    core: Core,
    disk: ChunkWriter,
    next: Option<Downstream>,
}

impl Hop {
    /// Admits the write, opens the stream to the next member, and creates the chunk on the local disk. An error names
    /// the member that failed.
    async fn start(
        node: &Node,
        caller: Caller,
        head: Option<DiskId>,
        header: &WriteChunk,
    ) -> Result<Hop, (DiskId, Error)> {
        let own = |error| (header.target.disk, error);
        let (admitted, head) =
            admit::admit_rotated(node, caller, head, &header.target, header.capacity)
                .await
                .map_err(own)?;
        let next = match &admitted.next {
            Some(next) => {
                let opened = open_next(node, &admitted, next, head, header).await;
                Some(opened.map_err(|error| (next.disk, error))?)
            }
            None => None,
        };
        let place = admitted.place;
        let pool = place.pool;
        let chunk = place.chunk;
        let capacity = place.capacity;
        // This blocks, because it checks the index and the free space.
        let create = move |disk: &Disk| disk.create_chunk(pool, chunk, capacity);
        let created = node.turns.take(&admitted.disk, create).await;
        let disk = created.map_err(own)?;
        Ok(Hop {
            is_head: matches!(caller, Caller::Client(_)),
            core: Core::new(place),
            disk,
            next,
        })
    }

    async fn run(self, node: &Node, turn: TransferTurn, reader: BulkReader, upstream: BulkWriter) {
        let Hop {
            is_head,
            core,
            disk,
            next,
        } = self;
        let (next_reader, next_writer) = match next {
            Some(next) => (
                Some((next.reader, next.peer.clone())),
                Some((next.writer, next.peer)),
            ),
            None => (None, None),
        };
        let (arrivals_in, arrivals) = mpsc::channel(SLICES_WAITING);
        let (replies_in, replies) = mpsc::channel(1);
        let (work, work_out) = mpsc::channel(1);
        // The channel has capacity for every possible sync point, so the disk loop never waits for the owner. That
        // could deadlock, because the owner may be waiting for the disk loop.
        let (done_in, done) = mpsc::channel(FLUSHES_MAX as usize + 2);
        let owner = Owner {
            node,
            is_head,
            core,
            upstream,
            next: next_writer,
            next_broken: false,
            stuck: None,
            turn,
            work,
            frame: Incoming::default(),
            busy: None,
            unsynced: 0,
        };
        let others = async {
            tokio::join!(
                read_frames(reader, arrivals_in),
                read_replies(next_reader, replies_in),
                feed_disk(disk, work_out, done_in),
            );
            // Only the owner loop ends the hop.
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = owner.run(arrivals, replies, done) => {}
            () = others => {}
        }
    }
}

async fn open_next(
    node: &Node,
    admitted: &Admitted,
    next: &Next,
    head: Option<DiskId>,
    header: &WriteChunk,
) -> Result<Downstream> {
    let late = || {
        let Next {
            server, address, ..
        } = next;
        let text = format!("dataserver {server} at {address} is not responding");
        Error::new(Code::Unreachable, text)
    };
    let _timer = trace::phase(Phase::Replica);
    let connecting =
        tokio::time::timeout(CONNECT_WAIT, node.dataserver(next.server, &next.address));
    let peer = connecting.await.map_err(|_| late())??;
    let header = WriteChunk {
        target: admitted.target_of(next, &header.target),
        capacity: header.capacity,
    };
    let header = Forwarded::new(head, peer.connection.revision(), header)?;
    // The header waits for space in the send window, so a delay does not mean that the member is gone.
    let opening = async {
        let (send, recv) = peer.connection.open(StreamType::WriteChunk).await?;
        let mut writer = BulkWriter::new(send);
        writer.write_message(&header).await?;
        Ok((writer, BulkReader::new(recv)))
    };
    let opening = Box::pin(peer.while_alive(DataRequest::ping(), opening));
    let opened = tokio::time::timeout(SYNC_WAIT, opening).await;
    let (writer, reader) = opened.map_err(|_| late())??;
    Ok(Downstream {
        peer,
        reader,
        writer,
    })
}

/// Reads frames until the end of the stream or the first error; the channel closes after a clean end.
async fn read_frames(mut reader: BulkReader, arrivals: mpsc::Sender<Result<Arrival>>) {
    loop {
        match read_frame(&mut reader, &arrivals).await {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => {
                // The send fails only if the owner has ended, and then the error no longer matters.
                arrivals.send(Err(error)).await.unwrap_or_default();
                return;
            }
        }
    }
}

/// Reads one frame. Returns false at the end of the stream, or if the receiver was dropped.
async fn read_frame(
    reader: &mut BulkReader,
    arrivals: &mpsc::Sender<Result<Arrival>>,
) -> Result<bool> {
    let Some(bytes) = reader.read_small_or_end(HEAD_LEN).await? else {
        return Ok(false);
    };
    let mut head = [0; HEAD_LEN];
    head.copy_from_slice(&bytes);
    let head = Head::decode(&head)?;
    let Head::Data { offset, len } = head else {
        let wanted = arrivals.send(Ok(Arrival::Head(head, Vec::new()))).await;
        return Ok(wanted.is_ok());
    };
    let crcs = reader.read_small(4 * frame::crcs_of(offset, len)).await?;
    let crcs = frame::decode_crcs(&crcs);
    if arrivals.send(Ok(Arrival::Head(head, crcs))).await.is_err() {
        return Ok(false);
    }
    let mut left = len as usize;
    while left > 0 {
        let slice = reader
            .read_aligned(left.min(SLICE_LEN), SLICE_ALIGNMENT)
            .await?;
        left -= slice.len();
        if arrivals.send(Ok(Arrival::Slice(slice))).await.is_err() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Reads the next member's replies.
async fn read_replies(next: Option<(BulkReader, Peer)>, replies: mpsc::Sender<Result<WriteReply>>) {
    let Some((mut reader, peer)) = next else {
        return std::future::pending().await;
    };
    loop {
        let ended = || Error::new(Code::Disconnected, "the next member closed its stream");
        let reading = reader.read_message("the next member's reply");
        let reply = peer.while_alive(DataRequest::ping(), reading).await;
        let reply = reply.and_then(|reply| reply.ok_or_else(ended));
        let last = reply.is_err();
        if replies.send(reply).await.is_err() || last {
            return;
        }
    }
}

/// Submits work to the disk in order, and reports each completed sync and any failure on `done`.
async fn feed_disk(
    writer: ChunkWriter,
    mut work: mpsc::Receiver<DiskWork>,
    done: mpsc::Sender<Result<()>>,
) {
    let mut writer = Some(writer);
    while let (Some(work), Some(open)) = (work.recv().await, writer.as_ref()) {
        let timer = trace::phase(Phase::Disk);
        let result = match work {
            DiskWork::Append(pieces, crcs) => match open.append(pieces, &crcs).await {
                Ok(()) => continue,
                failed => failed,
            },
            DiskWork::Sync(point) if !point.seal => open.flush(point.len, point.crc).await,
            DiskWork::Sync(point) => match writer.take() {
                Some(open) => open.seal(point.len, point.crc).await,
                None => return,
            },
        };
        drop(timer);
        let failed = result.is_err();
        if done.send(result).await.is_err() || failed {
            return;
        }
    }
}

/// The loop that owns the state machine.
struct Owner<'a> {
    node: &'a Node,
    is_head: bool,
    core: Core,
    upstream: BulkWriter,
    next: Option<(BulkWriter, Peer)>,
    /// Sending to the next member has failed. Its reason arrives on the receiving half of the stream.
    next_broken: bool,
    /// Set when the disk or the next member has accepted no data for too long. The hop then fails, so that a stream
    /// that its writer has abandoned does not hold a permit that other writers need.
    stuck: Option<Stalled>,
    turn: TransferTurn,
    work: mpsc::Sender<DiskWork>,
    frame: Incoming,
    /// Set while a frame or a sync is in progress. An idle stream is no load on the disk.
    busy: Option<crate::budget::Busy<'a>>,
    /// The bytes received since the latest acknowledgement.
    unsynced: usize,
}

/// The part that has stalled.
enum Stalled {
    Disk,
    Next,
}

/// The data frame that is arriving.
#[derive(Default)]
struct Incoming {
    offset: u32,
    /// Bytes that have not arrived.
    left: usize,
    crcs: Vec<Crc>,
    /// The slices received so far.
    data: Vec<Bytes>,
    /// The bytes to forward next.
    outgoing: Vec<Bytes>,
}

impl Owner<'_> {
    async fn run(
        mut self,
        mut arrivals: mpsc::Receiver<Result<Arrival>>,
        mut replies: mpsc::Receiver<Result<WriteReply>>,
        mut done: mpsc::Receiver<Result<()>>,
    ) {
        loop {
            if self.frame.left == 0 && !self.core.is_waiting() {
                self.busy = None;
            }
            let takes_frames = self.core.takes_frames() && !self.next_broken;
            // A member that stops accepting data should soon send its reason or close its stream.
            let silence_max = if self.core.is_waiting() || self.next_broken {
                SYNC_WAIT
            } else {
                STREAM_SILENCE_MAX
            };
            let actions = tokio::select! {
                            biased;
                            Some(result) = done.recv() => match result {
                                Ok(()) => {
                                    let standing = self.standing();
                                    self.core.handle_durable(&standing)
                                }
                                Err(error) => self.core.handle_failure(error),
                            },
                            Some(reply) = replies.recv() => match reply {
                                Ok(reply) => {
                                    let standing = self.standing();
                                    self.core.handle_reply(reply, &standing)
                                }
                                Err(error) => self.core.handle_next_lost(error),
                            },
                            arrival = arrivals.recv(), if takes_frames => match arrival {
                                Some(Ok(arrival)) => self.take_arrival(arrival).await,
                                Some(Err(error)) => self.core.handle_failure(error),
                                // The writer abandoned the chunk. It ends at its last flush, here and downstream.
                                None => return,
                            },
                            () = tokio::time::sleep(PAUSED_AFTER), if takes_frames && self.turn.is_held() => {
                                self.turn.release();
                                Vec::new()
                            }
                            () = tokio::time::sleep(PAUSED_AFTER), if self.should_make_way() => {
                                let text = "closed an idle chunk, because many chunks are being written";
                                self.core.handle_failure(Error::new(Code::Overloaded, text))
                            }
                            () = tokio::time::sleep(silence_max) => if self.next_broken {
            self.give_up(Stalled::Next)
            } else {
            self.core.handle_silence(silence_max)
            },
                        };
            for action in actions {
                self.carry_out(action).await;
            }
            if let Some(stuck) = self.stuck.take() {
                for action in self.give_up(stuck) {
                    self.carry_out(action).await;
                }
            }
            if self.core.is_over() {
                return;
            }
        }
    }

    /// Whether the chunk holds slots that other writers need, only for data that may never come. Its writer continues
    /// in a new chunk. The head decides, because it alone knows that the writer was sent its receipt.
    fn should_make_way(&self) -> bool {
        self.is_head && self.core.is_idle() && self.node.is_short_of_streams()
    }

    fn give_up(&mut self, stuck: Stalled) -> Vec<Action> {
        let silent = |what: &str| {
            let text = format!("{what} accepted no data for {} s", SYNC_WAIT.as_secs());
            Error::new(Code::Disconnected, text)
        };
        match stuck {
            Stalled::Disk => self.core.handle_failure(silent("the disk")),
            Stalled::Next => self.core.handle_next_lost(silent("the next member")),
        }
    }

    /// Checks the lease and the epoch for an acknowledgement at this moment.
    fn standing(&self) -> AckPermit {
        let place = self.core.place();
        let membership = &self.node.membership;
        membership.standing(place.pool, place.chunk, place.epoch)
    }

    async fn take_arrival(&mut self, arrival: Arrival) -> Vec<Action> {
        if let Err(error) = self.turn.take().await {
            return self.core.handle_failure(error);
        }
        match arrival {
            Arrival::Head(head, crcs) => self.take_head(head, crcs),
            Arrival::Slice(slice) => self.take_slice(slice).await,
        }
    }

    fn take_head(&mut self, head: Head, crcs: Vec<Crc>) -> Vec<Action> {
        self.node.pace.note_client();
        self.busy = Some(self.node.budgets.request(self.core.place().disk));
        let actions = self.core.handle_head(head);
        if let (Head::Data { offset, len }, true) = (head, actions.is_empty()) {
            self.frame = Incoming {
                offset,
                left: len as usize,
                outgoing: vec![frame::data_prefix(offset, len, &crcs)],
                crcs,
                data: Vec::new(),
            };
        }
        actions
    }

    async fn take_slice(&mut self, slice: Bytes) -> Vec<Action> {
        let frame = &mut self.frame;
        frame.left = frame.left.saturating_sub(slice.len());
        frame.data.push(slice.clone());
        frame.outgoing.push(slice);
        if frame.left > 0 {
            let outgoing = std::mem::take(&mut frame.outgoing);
            self.pass_on(outgoing).await;
            return Vec::new();
        }
        match frame::check_crcs(frame.offset, &frame.data, &frame.crcs) {
            Ok(()) => self.core.handle_data(&self.frame.crcs),
            Err(error) => self.core.handle_failure(error),
        }
    }

    async fn carry_out(&mut self, action: Action) {
        match action {
            Action::Append => {
                let frame = std::mem::take(&mut self.frame);
                let len: usize = frame.data.iter().map(Bytes::len).sum();
                self.node.metrics.written_bytes.add(len as u64);
                self.unsynced += len;
                if self.is_head && self.unsynced >= FRAME_LEN_MAX {
                    self.node.note_bulk_write();
                }
                let work = self.work.clone();
                let append = DiskWork::Append(frame.data, frame.crcs);
                let sending = tokio::time::timeout(SYNC_WAIT, work.send(append));
                let (taken, ()) = tokio::join!(sending, self.pass_on(frame.outgoing));
                match taken {
                    // If the disk loop has ended, it has already reported its error.
                    Ok(taken) => taken.unwrap_or_default(),
                    Err(_) => self.stuck = Some(Stalled::Disk),
                }
            }
            Action::Forward(SyncPoint { len, crc, seal }) => {
                let head = if seal { Head::Seal { len, crc } } else { Head::Flush { len, crc } };
                let bytes = Bytes::copy_from_slice(&head.encode());
                self.pass_on(vec![bytes]).await;
            }
            Action::Sync(point) => {
                let sending = self.work.send(DiskWork::Sync(point));
                match tokio::time::timeout(SYNC_WAIT, sending).await {
                    Ok(taken) => taken.unwrap_or_default(),
                    Err(_) => self.stuck = Some(Stalled::Disk),
                }
            }
            Action::Acknowledge { point, macs } => {
                // Only the head knows the client.
                if std::mem::take(&mut self.unsynced) > 0 && self.is_head {
                    self.node.note_small_write(self.core.place().disk);
                }
                // The state machine emits this only after this disk and all downstream members have synced.
                let reply = WriteReply::Ack {
                    len: point.len,
                    crc: point.crc,
                    sealed: point.seal,
                    macs,
                };
                if let Err(error) = self.upstream.write_message(&reply).await {
                    let actions = self.core.handle_failure(error);
                    tracing::debug!("the writer disconnected: {actions:?}");
                }
            }
            Action::Fail { disk, error } => {
                answer_failure(&mut self.upstream, disk, error).await;
            }
            Action::Finish => {
                if let Err(error) = self.upstream.finish() {
                    tracing::debug!("the writer disconnected: {error}");
                }
            }
        }
    }

    /// Passes bytes to the next member, if there is one.
    async fn pass_on(&mut self, mut pieces: Vec<Bytes>) {
        let Some((next, peer)) = self.next.as_mut().filter(|_| !self.next_broken) else {
            return;
        };
        // The owner handles no replies during this write. Without pings, a dead member would block it until the
        // connection times out.
        let writing = peer.while_alive(DataRequest::ping(), next.write_pieces(&mut pieces));
        let _timer = trace::phase(Phase::Replica);
        match tokio::time::timeout(SYNC_WAIT, writing).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::debug!("the next member stopped accepting data: {error}");
                self.next_broken = true;
            }
            Err(_) => {
                self.next_broken = true;
                self.stuck = Some(Stalled::Next);
            }
        }
    }
}
