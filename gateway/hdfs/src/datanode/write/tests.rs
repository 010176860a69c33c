use super::stream::{Committing, Handover, Sink, Stream};
use crate::datanode::budget::{Budget, FREE_LEN, UPLOADS_MAX};
use crate::datanode::failure::{Failure, Result};
use crate::datanode::packet::{Crcs, HEARTBEAT, frame};
use crate::datanode::wire::read_message;
use crate::proto::{PacketHeader, PipelineAck, TransferStatus};
use bytes::Bytes;
use quarry_common::{Code, Error};
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncWriteExt, BufReader, DuplexStream};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

const BLOCK_START: u64 = 4_096;

/// A block whose commits each wait for a permit, and fail once the semaphore is closed.
#[derive(Clone)]
struct FakeFile {
    data: Arc<Mutex<Vec<u8>>>,
    commits: Arc<Semaphore>,
}

impl Sink for FakeFile {
    fn end(&self) -> u64 {
        BLOCK_START + self.data.lock().unwrap().len() as u64
    }

    async fn start_commit(&mut self, pieces: Vec<Bytes>) -> quarry_common::Result<Committing> {
        self.data.lock().unwrap().extend(pieces.concat());
        let commits = self.commits.clone();
        let committing: Committing = Box::pin(async move {
            let permit = commits.acquire().await;
            permit
                .map_err(|_| Error::new(Code::Stale, "fenced"))?
                .forget();
            Ok(())
        });
        Ok(committing)
    }
}

struct Writer {
    socket: DuplexStream,
    file: FakeFile,
    stream: JoinHandle<Result<()>>,
}

impl Writer {
    fn start(commits: usize) -> Writer {
        Writer::sharing(Budget::default(), commits)
    }

    fn sharing(budget: Budget, commits: usize) -> Writer {
        Writer::with(budget, commits, no_handover())
    }

    fn with(budget: Budget, commits: usize, handover: Handover<'static>) -> Writer {
        let (socket, other) = tokio::io::duplex(1 << 20);
        let file = FakeFile {
            data: Arc::default(),
            commits: Arc::new(Semaphore::new(commits)),
        };
        let stream = Stream {
            block_start: BLOCK_START,
            crcs: Crcs::DEFAULT,
            nodes: 3,
            budget,
            idle_timeout: Duration::from_secs(300),
            stall_timeout: Duration::from_secs(60),
        };
        let sink = file.clone();
        let stream = tokio::spawn(async move {
            let (input, mut output) = tokio::io::split(other);
            stream
                .run(&mut BufReader::new(input), &mut output, sink, handover)
                .await
        });
        Writer {
            socket,
            file,
            stream,
        }
    }

    async fn send(&mut self, seqno: i64, offset: i64, data: &[u8]) {
        let header = PacketHeader {
            offset_in_block: offset,
            seqno,
            last_packet_in_block: data.is_empty() && seqno != HEARTBEAT,
            data_len: data.len() as i32,
            sync_block: None,
        };
        let head = frame(&header, &Crcs::DEFAULT.compute(data));
        self.socket
            .write_all(&[&head[..], data].concat())
            .await
            .unwrap();
    }

    async fn ack(&mut self) -> PipelineAck {
        read_message(&mut self.socket).await.unwrap()
    }

    async fn expect_ack(&mut self, seqno: i64) {
        let ack = self.ack().await;
        assert_eq!((ack.seqno, ack.reply), (seqno, vec![0; 3]));
    }
}

fn no_handover() -> Handover<'static> {
    Handover {
        restart: Box::pin(pending()),
        no_standby: Box::pin(pending()),
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_idle_writer_is_notified_of_a_restart_and_any_of_a_lost_standby() {
    let after = |seconds| Box::pin(tokio::time::sleep(Duration::from_secs(seconds)));
    let (restart, error) = (
        TransferStatus::OobRestart as i32,
        TransferStatus::Error as i32,
    );
    for (seqno, data, reply) in [(HEARTBEAT, "", [restart, 0, 0]), (0, "abc", [0, 0, error])] {
        let handover = Handover {
            restart: after(10),
            no_standby: after(20),
        };
        let mut writer = Writer::with(Budget::default(), 1, handover);
        writer.send(seqno, 0, data.as_bytes()).await;
        writer.expect_ack(seqno).await;
        assert_eq!(writer.ack().await.reply, reply);
    }
}

#[tokio::test(start_paused = true)]
async fn an_ack_waits_for_the_commit_but_a_heartbeat_does_not() {
    let mut writer = Writer::start(0);
    writer.send(0, 0, b"abc").await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    writer.send(HEARTBEAT, 0, b"").await;
    writer.expect_ack(HEARTBEAT).await;
    writer.file.commits.add_permits(1);
    writer.expect_ack(0).await;
}

#[tokio::test(start_paused = true)]
async fn bytes_that_are_sent_again_are_dropped() {
    let mut writer = Writer::start(10);
    for (seqno, offset, data) in [(0, 0, "abc"), (1, 0, "abcde"), (2, 0, "ab"), (3, 5, "")] {
        writer.send(seqno, offset, data.as_bytes()).await;
        writer.expect_ack(seqno).await;
    }
    writer.stream.await.unwrap().unwrap();
    assert_eq!(*writer.file.data.lock().unwrap(), b"abcde");
}

#[tokio::test(start_paused = true)]
async fn a_window_of_packets_takes_two_commits() {
    let mut writer = Writer::start(100);
    for seqno in 0..80 {
        writer.send(seqno, seqno * 64_512, &vec![7; 64_512]).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    for seqno in 0..80 {
        writer.expect_ack(seqno).await;
    }
    assert_eq!(writer.file.commits.available_permits(), 98);
}

#[tokio::test(start_paused = true)]
async fn a_failed_commit_and_a_gap_are_reported_for_this_gateway_alone() {
    for (offset, status) in [
        (0, TransferStatus::Error),
        (1, TransferStatus::ErrorInvalid),
    ] {
        let mut writer = Writer::start(0);
        writer.file.commits.close();
        writer.send(0, offset, b"abc").await;
        assert_eq!(writer.ack().await.reply, [status as i32, 0, 0]);
        assert_eq!(
            writer.stream.await.unwrap().unwrap_err().status(),
            Some(status)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_stalls_in_a_packet_has_the_rest_acknowledged_and_is_dropped() {
    let mut writer = Writer::start(1);
    writer.send(0, 0, &vec![7; 64_512]).await;
    writer.socket.write_all(&[0, 0]).await.unwrap();
    writer.expect_ack(0).await;
    assert!(matches!(
        writer.stream.await.unwrap(),
        Err(Failure::Connection(_))
    ));
}

#[tokio::test(start_paused = true)]
async fn large_commits_take_turns_and_small_ones_pass_them() {
    let (budget, mut writers) = (Budget::default(), Vec::new());
    for _ in 0..=UPLOADS_MAX {
        let mut writer = Writer::sharing(budget.clone(), 0);
        writer.send(0, 0, &vec![7; FREE_LEN + 1]).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        writers.push(writer);
    }
    let mut log = Writer::sharing(budget, 1);
    log.send(0, 0, b"abc").await;
    log.expect_ack(0).await;
    assert_eq!(writers[UPLOADS_MAX].file.end(), BLOCK_START);
    for at in [0, UPLOADS_MAX] {
        writers[at].file.commits.add_permits(1);
        writers[at].expect_ack(0).await;
    }
}
