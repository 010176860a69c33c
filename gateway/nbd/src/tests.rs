//! Whole connections to a device in memory. The client spells out the protocol's numbers, so that it does not share a
//! mistake with the server. The cluster tests use real clients.

use crate::config::CONNECTION_REQUESTS_MAX;
use crate::connection;
use crate::exports::{Device, Exports};
use crate::gateway::Gateway;
use crate::listener::Admission;
use crate::protocol::Export;
use bytes::{BufMut, Bytes};
use quarry_client::VolumeExtent;
use quarry_common::{Code, Error, Result};
use quarry_monitor::BoxFuture;
use std::future::ready;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

const EXPORT: Export = Export {
    size: 1 << 20,
    is_read_only: false,
};

const READ: u16 = 0;
const WRITE: u16 = 1;
const DISCONNECT: u16 = 2;
const FLUSH: u16 = 3;
const TRIM: u16 = 4;
const BLOCK_STATUS: u16 = 7;
const FUA: u16 = 1;

/// The clock is paused, so this passes at once when all tasks are waiting.
const A_MOMENT: Duration = Duration::from_secs(1);

/// How long the disk takes to zero a range, or to flush.
const DISK_DELAY: Duration = Duration::from_secs(3);

#[derive(Default)]
struct State {
    bytes: Vec<u8>,
    /// The operations that have completed.
    log: Vec<&'static str>,
    is_fenced: bool,
    /// Whether zeroing, flushing and closing wait for ever.
    is_cut_off: bool,
}

/// The export `disk`.
#[derive(Clone, Default)]
struct Disk(Arc<Mutex<State>>);

impl Disk {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    fn log(&self) -> Vec<&'static str> {
        self.state().log.clone()
    }

    fn apply(&self, op: &'static str, offset: u64, bytes: &[u8]) -> Result<()> {
        let mut state = self.state();
        if state.is_fenced {
            return Err(Error::new(Code::Io, "fenced"));
        }
        state.bytes.resize(EXPORT.size as usize, 0);
        state.bytes[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        state.log.push(op);
        Ok(())
    }

    async fn reach(&self) {
        if self.state().is_cut_off {
            std::future::pending::<()>().await;
        }
    }

    fn apply_slowly(&self, op: &'static str, offset: u64, len: u64) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.reach().await;
            sleep(DISK_DELAY).await;
            self.apply(op, offset, &vec![0; len as usize])
        })
    }
}

impl Device for Disk {
    fn is_flushed(&self) -> bool {
        self.log().last() != Some(&"write")
    }

    fn export(&self) -> Export {
        EXPORT
    }

    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, Result<Vec<Bytes>>> {
        let pieces = self.apply("read", 0, &[]).map(|()| {
            let state = self.state();
            let pieces = state.bytes[offset as usize..][..len].chunks(1_000);
            pieces.map(Bytes::copy_from_slice).collect::<Vec<Bytes>>()
        });
        Box::pin(ready(pieces))
    }

    fn write(&self, offset: u64, bytes: Bytes) -> BoxFuture<'_, Result<()>> {
        Box::pin(ready(self.apply("write", offset, &bytes)))
    }

    fn zero(&self, offset: u64, len: u64) -> BoxFuture<'_, Result<()>> {
        self.apply_slowly("zero", offset, len)
    }

    fn flush(&self) -> BoxFuture<'_, Result<()>> {
        self.apply_slowly("flush", 0, 0)
    }

    fn extents(&self, _: u64, len: u64, _: usize) -> BoxFuture<'_, Result<Vec<VolumeExtent>>> {
        let extents = [true, false].map(|is_data| VolumeExtent {
            len: len / 2,
            is_data,
        });
        Box::pin(ready(Ok(extents.to_vec())))
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.reach().await;
            self.apply("close", 0, &[])
        })
    }
}

impl Exports for Disk {
    fn list(&self) -> BoxFuture<'_, Result<Vec<Vec<u8>>>> {
        Box::pin(ready(Ok(vec![b"disk".to_vec()])))
    }

    fn describe<'a>(&'a self, _: &'a [u8]) -> BoxFuture<'a, Result<Export>> {
        Box::pin(ready(Ok(EXPORT)))
    }

    fn attach<'a>(&'a self, name: &'a [u8]) -> BoxFuture<'a, Result<Box<dyn Device>>> {
        Box::pin(ready(match name {
            b"disk" => Ok(Box::new(self.clone()) as Box<dyn Device>),
            _ => Err(Error::new(Code::Locked, "taken")),
        }))
    }
}

/// A gateway with one connection, seen from its client.
struct Peer {
    stream: DuplexStream,
    disk: Disk,
    gateway: Arc<Gateway>,
}

impl Peer {
    async fn connect(write_through: bool) -> Peer {
        let disk = Disk::default();
        let gateway = Gateway::new(Box::new(disk.clone()), None, write_through);
        let (stream, theirs) = duplex(64 << 10);
        let peer = "test".to_owned();
        let admission = Admission::Unix {
            _permit: Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap(),
        };
        let serving = connection::serve(Arc::clone(&gateway), Box::new(theirs), peer, admission);
        gateway.stop.spawn("test", Box::pin(serving));
        let mut peer = Peer {
            stream,
            disk,
            gateway,
        };
        assert_eq!(peer.receive(18).await, b"NBDMAGICIHAVEOPT\0\x03");
        peer.send(&[0, 0, 0, 1]).await;
        peer
    }

    /// Attaches in the oldest way, with simple replies.
    async fn attach(write_through: bool) -> Peer {
        let mut peer = Peer::connect(write_through).await;
        peer.option(1, b"disk").await;
        let reply = peer.receive(134).await;
        assert_eq!(reply[..10], *b"\0\0\0\0\0\x10\0\0\x08\x6d");
        peer
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    async fn receive(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        let read = timeout(DISK_DELAY * 10, self.stream.read_exact(&mut bytes));
        read.await.unwrap().unwrap();
        bytes
    }

    async fn expect_end(&mut self) {
        let mut rest = Vec::new();
        let read = timeout(DISK_DELAY * 10, self.stream.read_to_end(&mut rest));
        read.await.unwrap().unwrap();
        assert!(rest.is_empty(), "{rest:?}");
    }

    async fn option(&mut self, code: u32, data: &[u8]) {
        let mut bytes = b"IHAVEOPT".to_vec();
        bytes.put_u32(code);
        bytes.put_u32(data.len() as u32);
        bytes.put_slice(data);
        self.send(&bytes).await;
    }

    async fn expect_option_reply(&mut self, code: u32, kind: u32, data: &[u8]) {
        let mut expected = Vec::<u8>::new();
        expected.put_u64(0x0003_e889_0455_65a9);
        expected.put_u32(code);
        expected.put_u32(kind);
        expected.put_u32(data.len() as u32);
        expected.put_slice(data);
        assert_eq!(self.receive(expected.len()).await, expected);
    }

    /// Sends the header of a request, whose cookie is its offset.
    async fn request(&mut self, kind: u16, flags: u16, offset: u64, len: u32) {
        let mut bytes = Vec::<u8>::new();
        bytes.put_u32(0x2560_9513);
        bytes.put_u16(flags);
        bytes.put_u16(kind);
        bytes.put_u64(offset);
        bytes.put_u64(offset);
        bytes.put_u32(len);
        self.send(&bytes).await;
    }

    async fn write(&mut self, flags: u16, offset: u64, data: &[u8]) {
        self.request(WRITE, flags, offset, data.len() as u32).await;
        self.send(data).await;
    }

    async fn expect_reply(&mut self, cookie: u64, errno: u32) {
        let mut expected = Vec::<u8>::new();
        expected.put_u32(0x6744_6698);
        expected.put_u32(errno);
        expected.put_u64(cookie);
        assert_eq!(self.receive(16).await, expected);
    }

    async fn expect_chunk(&mut self, cookie: u64, kind: u16, body: &[u8]) {
        let mut expected = Vec::<u8>::new();
        expected.put_u32(0x668e_33ef);
        expected.put_u16(1);
        expected.put_u16(kind);
        expected.put_u64(cookie);
        expected.put_u32(body.len() as u32);
        expected.put_slice(body);
        assert_eq!(self.receive(expected.len()).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_negotiates_past_refusals_and_gets_structured_replies() {
    let mut peer = Peer::connect(false).await;
    peer.option(99, b"data").await;
    peer.expect_option_reply(99, 0x8000_0001, b"unknown option")
        .await;
    peer.option(7, b"\0\0\0\x05other\0\0").await;
    peer.expect_option_reply(7, 0x8000_0002, b"taken").await;
    peer.option(3, b"").await;
    peer.expect_option_reply(3, 2, b"\0\0\0\x04disk").await;
    peer.expect_option_reply(3, 1, b"").await;
    peer.option(8, b"").await;
    peer.expect_option_reply(8, 1, b"").await;
    peer.option(10, b"\0\0\0\x04disk\0\0\0\x01\0\0\0\x0fbase:allocation")
        .await;
    peer.expect_option_reply(10, 4, b"\0\0\0\x01base:allocation")
        .await;
    peer.expect_option_reply(10, 1, b"").await;
    peer.option(7, b"\0\0\0\x04disk\0\0").await;
    peer.expect_option_reply(7, 3, b"\0\0\0\0\0\0\0\x10\0\0\x08\xed")
        .await;
    peer.expect_option_reply(7, 3, b"\0\x03\0\0\0\x01\0\0\x10\0\x02\0\0\0")
        .await;
    peer.expect_option_reply(7, 1, b"").await;

    peer.write(0, 5, b"ab").await;
    peer.expect_reply(5, 0).await;
    peer.request(READ, 0, 4, 4).await;
    peer.expect_chunk(4, 1, b"\0\0\0\0\0\0\0\x04\0ab\0").await;
    peer.request(READ, 0, 4, 0).await;
    peer.expect_chunk(4, 0, b"").await;
    peer.request(BLOCK_STATUS, 0, 0, 16).await;
    let extents = b"\0\0\0\x01\0\0\0\x08\0\0\0\0\0\0\0\x08\0\0\0\x03";
    peer.expect_chunk(0, 5, extents).await;
    peer.disk.state().is_fenced = true;
    peer.write(0, 5, b"ab").await;
    peer.expect_chunk(5, 0x8001, b"\0\0\0\x05\0\x06fenced")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_reply_waits_for_the_flush_that_it_promises() {
    let mut peer = Peer::attach(false).await;
    peer.write(0, 1, b"a").await;
    peer.expect_reply(1, 0).await;
    assert_eq!(peer.disk.log(), ["write"]);
    peer.write(FUA, 2, b"b").await;
    peer.expect_reply(2, 0).await;
    assert_eq!(peer.disk.log()[1..], ["write", "flush"]);
    peer.request(TRIM, FUA, 3, 1).await;
    peer.expect_reply(3, 0).await;
    assert_eq!(peer.disk.log()[3..], ["zero", "flush"]);
    peer.request(FLUSH, 0, 0, 0).await;
    peer.expect_reply(0, 0).await;
    assert_eq!(peer.disk.log()[5..], ["flush"]);

    let mut peer = Peer::attach(true).await;
    peer.write(0, 1, b"a").await;
    peer.expect_reply(1, 0).await;
    assert_eq!(peer.disk.log(), ["write", "flush"]);
}

#[tokio::test(start_paused = true)]
async fn a_read_overtakes_a_flush() {
    let mut peer = Peer::attach(false).await;
    let data: Vec<u8> = (0..200_000u32).map(|at| (at % 251) as u8).collect();
    peer.write(0, 7, &data).await;
    peer.expect_reply(7, 0).await;
    peer.request(FLUSH, 0, 0, 0).await;
    peer.request(READ, 0, 7, 200_000).await;
    peer.expect_reply(7, 0).await;
    assert_eq!(peer.receive(200_000).await, data);
    peer.expect_reply(0, 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_write_changes_nothing_and_keeps_the_connection() {
    let mut peer = Peer::attach(false).await;
    peer.write(0, EXPORT.size - 1, b"ab").await;
    peer.expect_reply(EXPORT.size - 1, 28).await;
    peer.request(READ, 0, EXPORT.size - 1, 1).await;
    peer.expect_reply(EXPORT.size - 1, 0).await;
    assert_eq!(peer.receive(1).await, [0]);
    assert_eq!(peer.disk.log(), ["read"]);
}

#[tokio::test(start_paused = true)]
async fn an_incomplete_or_oversized_write_ends_the_connection_without_effect() {
    let mut peer = Peer::attach(false).await;
    peer.request(WRITE, 0, 0, 100).await;
    peer.send(b"too little").await;
    peer.stream.shutdown().await.unwrap();
    peer.expect_end().await;
    assert_eq!(peer.disk.log(), ["close"]);

    let mut peer = Peer::attach(false).await;
    peer.request(WRITE, 0, 0, u32::MAX).await;
    peer.expect_end().await;
    assert_eq!(peer.disk.log(), ["close"]);
}

#[tokio::test(start_paused = true)]
async fn the_volume_is_closed_after_the_last_request_of_a_client_that_has_left() {
    let mut peer = Peer::attach(false).await;
    peer.request(TRIM, 0, 0, 1).await;
    peer.write(0, 1, b"a").await;
    peer.write(0, 2, b"b").await;
    peer.request(DISCONNECT, 0, 0, 0).await;
    drop(peer.stream);
    sleep(DISK_DELAY + A_MOMENT).await;
    assert_eq!(peer.disk.log(), ["write", "write", "zero", "close"]);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_no_replies_is_slowed_down_and_does_not_block_a_stop() {
    let mut peer = Peer::attach(false).await;
    for _ in 0..2 * CONNECTION_REQUESTS_MAX {
        peer.request(READ, 0, 0, 65 << 10).await;
    }
    sleep(A_MOMENT).await;
    assert_eq!(peer.disk.log().len(), CONNECTION_REQUESTS_MAX as usize);
    let stopped = timeout(DISK_DELAY * 10, peer.gateway.stop.stop()).await;
    assert!(stopped.is_ok());
    assert_eq!(peer.disk.log().last(), Some(&"close"));
}

#[tokio::test(start_paused = true)]
async fn a_stop_answers_the_requests_in_flight_and_counts_failed_closes() {
    let mut peer = Peer::attach(false).await;
    peer.request(FLUSH, 0, 0, 0).await;
    sleep(A_MOMENT).await;
    peer.disk.state().is_fenced = true;
    peer.gateway.stop.stop().await;
    peer.expect_reply(0, 5).await;
    peer.expect_end().await;
    assert_eq!(peer.gateway.failed_closes.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn a_stop_during_an_outage_fails_no_request_and_waits_only_for_unflushed_writes() {
    for flags in [FUA, 0] {
        let mut peer = Peer::attach(false).await;
        peer.write(flags, 1, b"a").await;
        peer.expect_reply(1, 0).await;
        peer.disk.state().is_cut_off = true;
        peer.request(TRIM, 0, 0, 1).await;
        sleep(A_MOMENT).await;
        let stopped = timeout(Duration::from_secs(60), peer.gateway.stop.stop()).await;
        assert_eq!(stopped.is_ok(), flags == FUA);
        if stopped.is_ok() {
            peer.expect_end().await;
        }
    }
}
