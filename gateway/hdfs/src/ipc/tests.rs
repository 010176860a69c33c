//! The IPC server against a scripted client, over in-memory streams and with a paused clock.

use super::frame::{CONTEXT_ID, Frame, HANDSHAKE_LEN_MAX, PING_ID, SASL_ID};
use super::*;
use crate::error::Class;
use crate::proto::*;
use crate::sasl::{Protection, digest::tests::respond};
use proptest::prelude::*;
use prost::Message;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use tokio::io::{AsyncReadExt, DuplexStream};
use tokio::time::{Instant, sleep};

const HOUR: Duration = Duration::from_secs(3_600);

/// Admits the name `anna`, and the token `id` with the password `secret` as `owner`.
#[derive(Default)]
struct Mock {
    is_revoked: AtomicBool,
    started: Arc<AtomicUsize>,
}

impl Backend for Mock {
    type Session = &'static str;

    fn offer(&self) -> Offer<'_> {
        Offer {
            simple: true,
            kerberos: None,
            protection: &[Protection::Authentication],
        }
    }

    async fn log_in_by_ticket(&self, _: &str) -> Result<&'static str> {
        unreachable!("Kerberos is not offered")
    }

    async fn act_as(&self, session: &'static str, _: &str) -> Result<&'static str> {
        Ok(session)
    }

    async fn log_in_by_name(&self, name: &str) -> Result<&'static str> {
        let session = (name == "anna").then_some("anna");
        session.ok_or_else(|| Class::AccessControl.error("unknown"))
    }

    async fn log_in_by_token(&self, response: &DigestResponse) -> Result<(&'static str, Verified)> {
        assert_eq!(response.identifier().unwrap(), b"id");
        let proof = response.verify(b"secret");
        Ok(("owner", proof.ok_or(Class::InvalidToken.error("wrong"))?))
    }

    async fn check(&self, _: &mut &'static str) -> Result<()> {
        if self.is_revoked.load(SeqCst) {
            Err(Class::InvalidToken.error("revoked"))
        } else {
            Ok(())
        }
    }

    fn user(session: &&'static str) -> Uid {
        Uid((*session == "anna").into())
    }

    fn call(&self, &user: &&'static str, request: Request) -> Execution {
        let started = Arc::clone(&self.started);
        Box::pin(async move {
            started.fetch_add(1, SeqCst);
            match request.method.as_str() {
                "whoami" => Ok(user.into()),
                "key" => Ok(request.key.0.into()),
                "large" => Ok(vec![0; 1 << 20]),
                "slow" => {
                    sleep(HOUR).await;
                    Ok(Vec::new())
                }
                _ => Err(Class::NoSuchMethod.error("unknown")),
            }
        })
    }
}

struct Harness {
    shared: Arc<Shared>,
    mock: Arc<Mock>,
}

impl Harness {
    fn new(limits: Limits) -> Harness {
        Harness {
            shared: Arc::new(Shared::new(limits, Stop::new())),
            mock: Arc::default(),
        }
    }

    async fn connect(&self, first_bytes: &[u8]) -> Peer {
        let (mut stream, theirs) = tokio::io::duplex(64 << 10);
        let (shared, mock) = (Arc::clone(&self.shared), Arc::clone(&self.mock));
        tokio::spawn(async move {
            Box::pin(serve(
                &shared,
                &*mock,
                Streams::new(tokio::io::split(theirs)),
                || (),
            ))
            .await
        });
        stream.write_all(first_bytes).await.unwrap();
        Peer(stream)
    }

    async fn log_in(&self) -> Peer {
        self.connect(&login("anna", None)).await
    }

    /// Returns the connection after the client has answered the challenge.
    async fn present_token(&self, password: &[u8]) -> Peer {
        let mut peer = self.connect(b"hrpc\x09\0\xdf").await;
        peer.send(&sasl(SaslState::Negotiate, "", None)).await;
        let offer = peer.sasl(SaslState::Negotiate).await;
        let methods: Vec<_> = offer.auths.iter().map(|auth| &auth.method).collect();
        assert_eq!(methods, ["TOKEN", "SIMPLE"]);
        let response = respond(offer.auths[0].challenge.as_ref().unwrap(), b"id", password);
        let initiate = sasl(SaslState::Initiate, "TOKEN", Some(response));
        peer.send(&initiate).await;
        peer
    }
}

fn framed(call_id: i32, messages: &[&[u8]]) -> Vec<u8> {
    let header = RpcRequestHeader {
        rpc_kind: Some(RpcKind::RpcProtocolBuffer as i32),
        call_id,
        client_id: vec![7; 16],
        retry_count: Some(0),
        ..RpcRequestHeader::default()
    };
    let mut bytes = header.encode_length_delimited_to_vec();
    for message in messages {
        prost::encode_length_delimiter(message.len(), &mut bytes).unwrap();
        bytes.extend_from_slice(message);
    }
    [&(bytes.len() as u32).to_be_bytes()[..], &bytes].concat()
}

fn context(name: &str, real_user: Option<&str>) -> Vec<u8> {
    let context = IpcConnectionContext {
        user_info: Some(UserInformation {
            effective_user: Some(name.to_owned()),
            real_user: real_user.map(str::to_owned),
        }),
        protocol: None,
    };
    framed(CONTEXT_ID, &[&context.encode_to_vec()])
}

fn login(name: &str, real_user: Option<&str>) -> Vec<u8> {
    [&b"hrpc\x09\0\0"[..], &context(name, real_user)].concat()
}

fn call_with(call_id: i32, method: &str, body: &[u8]) -> Vec<u8> {
    let target = RequestHeader {
        method_name: method.to_owned(),
        ..RequestHeader::default()
    };
    framed(call_id, &[&target.encode_to_vec(), body])
}

fn call(call_id: i32, method: &str) -> Vec<u8> {
    call_with(call_id, method, &[])
}

fn sasl(state: SaslState, method: &str, token: Option<Vec<u8>>) -> Vec<u8> {
    let message = RpcSasl {
        state: state as i32,
        token,
        auths: vec![SaslAuth {
            method: method.to_owned(),
            ..SaslAuth::default()
        }],
        version: None,
    };
    framed(SASL_ID, &[&message.encode_to_vec()])
}

struct Peer(DuplexStream);

impl Peer {
    async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
    }

    async fn receive(&mut self) -> (RpcResponseHeader, Bytes) {
        let mut bytes = vec![0; self.0.read_u32().await.unwrap() as usize];
        self.0.read_exact(&mut bytes).await.unwrap();
        let mut bytes = Bytes::from(bytes);
        let header = RpcResponseHeader::decode_length_delimited(&mut bytes).unwrap();
        let len = if header.status == RpcStatus::Success as i32 {
            prost::decode_length_delimiter(&mut bytes).unwrap()
        } else {
            0
        };
        assert_eq!(len, bytes.len());
        (header, bytes)
    }

    async fn success(&mut self, call_id: i32) -> Bytes {
        let (header, body) = self.receive().await;
        assert_eq!(header.error_msg, None);
        assert_eq!(header.call_id as i32, call_id);
        body
    }

    async fn sasl(&mut self, state: SaslState) -> RpcSasl {
        let message = RpcSasl::decode(self.success(SASL_ID).await).unwrap();
        assert_eq!(message.state, state as i32);
        message
    }

    async fn failure(&mut self, call_id: i32, status: RpcStatus, class: Class) {
        let (mut header, _) = self.receive().await;
        if status == RpcStatus::Fatal && call_id >= 0 {
            assert_eq!(header.status, RpcStatus::Error as i32);
            (header, _) = self.receive().await;
        }
        assert_eq!(header.exception_class_name.unwrap(), class.java_name());
        assert_eq!(header.status, status as i32);
        assert_eq!(header.call_id as i32, call_id);
        if status == RpcStatus::Fatal {
            assert_eq!(self.until_closed().await.1, 0);
        }
    }

    async fn whoami(&mut self) -> Bytes {
        self.send(&call(100, "whoami")).await;
        self.success(100).await
    }

    /// Returns the time until the server closes, and the bytes that it sends until then.
    async fn until_closed(&mut self) -> (Duration, usize) {
        let start = Instant::now();
        let len = self.0.read_to_end(&mut Vec::new()).await.unwrap();
        (start.elapsed(), len)
    }
}

#[tokio::test(start_paused = true)]
async fn calls_overlap_and_survive_pings_errors_and_the_idle_timeout() {
    let mut peer = Harness::new(Limits::default()).log_in().await;
    let ping = framed(PING_ID, &[]);
    let calls = [call(1, "slow"), ping, call(2, "other"), call(258, "key")];
    peer.send(&calls.concat()).await;
    peer.failure(2, RpcStatus::Error, Class::NoSuchMethod).await;
    let key = [&[7; 16][..], &[0, 0, 1, 2]].concat();
    assert_eq!(peer.success(258).await, key);
    sleep(HOUR / 2).await;
    assert_eq!(peer.whoami().await, "anna");
    peer.success(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_token_decides_the_user_until_it_is_revoked() {
    let harness = Harness::new(Limits::default());
    let mut peer = harness.present_token(b"secret").await;
    let proof = peer.sasl(SaslState::Challenge).await.token.unwrap();
    assert!(proof.starts_with(b"rspauth="));
    peer.send(&sasl(SaslState::Response, "", None)).await;
    peer.sasl(SaslState::Success).await;
    peer.send(&context("anna", None)).await;
    assert_eq!(peer.whoami().await, "owner");
    harness.mock.is_revoked.store(true, SeqCst);
    peer.send(&call(5, "whoami")).await;
    peer.failure(5, RpcStatus::Fatal, Class::InvalidToken).await;

    let mut peer = harness.present_token(b"guess").await;
    peer.failure(SASL_ID, RpcStatus::Fatal, Class::InvalidToken)
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_client_without_a_token_switches_from_sasl_to_simple() {
    let harness = Harness::new(Limits::default());
    let mut peer = harness.connect(b"hrpc\x09\0\xdf").await;
    peer.send(&sasl(SaslState::Negotiate, "", None)).await;
    peer.sasl(SaslState::Negotiate).await;
    peer.send(&sasl(SaslState::Initiate, "SIMPLE", None)).await;
    peer.send(&context("anna", None)).await;
    assert_eq!(peer.whoami().await, "anna");
}

#[tokio::test(start_paused = true)]
async fn no_call_runs_after_a_failed_or_skipped_handshake() {
    let harness = Harness::new(Limits::default());
    let with_sasl = |frame: Vec<u8>| [&b"hrpc\x09\0\xdf"[..], &frame].concat();
    let too_long = [&b"hrpc\x09\0\0"[..], &(HANDSHAKE_LEN_MAX + 1).to_be_bytes()].concat();
    let kerberos = with_sasl(sasl(SaslState::Initiate, "KERBEROS", None));
    let unasked = with_sasl(sasl(SaslState::Response, "TOKEN", None));
    for (start, call_id, class) in [
        (login("stranger", None), 1, Class::AccessControl),
        (login("", None), 1, Class::AccessControl),
        (login("anna", Some("hive")), 1, Class::AccessControl),
        (b"hrpc\x09\0\0".to_vec(), 1, Class::RpcServer),
        (b"hrpc\x08\0\0".to_vec(), -1, Class::VersionMismatch),
        (too_long, -1, Class::RpcServer),
        (kerberos, SASL_ID, Class::AccessControl),
        (unasked, SASL_ID, Class::RpcServer),
        (with_sasl(context("anna", None)), -3, Class::RpcServer),
    ] {
        let mut peer = harness.connect(&[start, call(1, "whoami")].concat()).await;
        peer.failure(call_id, RpcStatus::Fatal, class).await;
    }
    assert_eq!(harness.mock.started.load(SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn silent_and_stalled_peers_are_closed() {
    let limits = Limits::default();
    let harness = Harness::new(limits.clone());
    let mut peer = harness.connect(b"hrp").await;
    assert_eq!(peer.until_closed().await, (limits.handshake_timeout, 0));
    let mut peer = harness.log_in().await;
    assert_eq!(peer.until_closed().await, (limits.idle_timeout, 0));
    let mut peer = harness.log_in().await;
    peer.send(&call(1, "whoami")[..9]).await;
    assert_eq!(peer.until_closed().await, (limits.stall_timeout, 0));
    let mut peer = harness.log_in().await;
    peer.send(&u32::MAX.to_be_bytes()).await;
    peer.failure(-1, RpcStatus::Fatal, Class::RpcServer).await;
}

#[tokio::test(start_paused = true)]
async fn peers_that_hold_the_memory_budgets_delay_no_ordinary_call_and_lose_them() {
    let limits = Limits {
        calls: 1,
        request_memory: 1 << 20,
        response_memory: 2 << 20,
        ..Limits::default()
    };
    let harness = Harness::new(limits.clone());
    let (mut deaf, mut stalled) = (harness.log_in().await, harness.log_in().await);
    deaf.send(&call(1, "large").repeat(1_000)).await;
    stalled.send(&(1_u32 << 20).to_be_bytes()).await;
    sleep(Duration::from_secs(1)).await;
    let started = harness.mock.started.load(SeqCst);
    assert_eq!(started, limits.calls_per_connection);

    let (mut peer, start) = (harness.log_in().await, Instant::now());
    assert_eq!(peer.whoami().await, "anna");
    peer.send(&call(1, "large")).await;
    peer.failure(1, RpcStatus::Error, Class::Retriable).await;
    assert_eq!(start.elapsed(), Duration::ZERO);
    sleep(limits.stall_timeout).await;
    peer.send(&call_with(2, "large", &vec![0; 500_000])).await;
    assert_eq!(peer.success(2).await.len(), 1 << 20);
}

#[tokio::test(start_paused = true)]
async fn calls_beyond_the_total_limit_wait_and_a_shutdown_answers_them() {
    let harness = Harness::new(Limits {
        // One connection gets three quarters.
        calls: 4,
        ..Limits::default()
    });
    let mut peer = harness.log_in().await;
    peer.send(&call(1, "slow").repeat(5)).await;
    sleep(HOUR / 2).await;
    assert_eq!(harness.mock.started.load(SeqCst), 3);
    harness.shared.stop.cancel();
    for _ in 0..5 {
        peer.success(1).await;
    }
    assert_eq!(peer.until_closed().await, (Duration::ZERO, 0));
}

#[tokio::test(start_paused = true)]
async fn the_connections_of_one_user_leave_slots_for_others() {
    let harness = Harness::new(Limits {
        calls: 16,
        ..Limits::default()
    });
    let mut peers = Vec::new();
    for _ in 0..20 {
        let mut peer = harness.log_in().await;
        peer.send(&call(1, "slow")).await;
        peers.push(peer);
    }
    sleep(HOUR / 2).await;
    assert_eq!(harness.mock.started.load(SeqCst), 14);
    // A call runs to its end even if its peer is gone.
    drop(peers);
    sleep(3 * HOUR).await;
    assert_eq!(harness.mock.started.load(SeqCst), 20);
}

#[test]
fn go_clients_with_the_same_id_share_a_key_only_for_the_same_request() {
    let key = |body: &[u8]| {
        let mut frame = Frame::parse(Bytes::from(call_with(1, "delete", body)).slice(4..)).unwrap();
        frame.header.retry_count = None;
        frame.request(rand::random()).unwrap().key
    };
    assert_eq!(key(b"/a"), key(b"/a"));
    assert_ne!(key(b"/a"), key(b"/b"));
}

#[test]
fn a_short_request_cannot_decode_into_a_huge_list() {
    let empty_auths = |count| RpcSasl::decode(&[4 << 3 | 2, 0].repeat(count)[..]);
    assert_eq!(empty_auths(100).unwrap().auths.len(), 100);
    assert!(empty_auths(100_000).is_err());
}

proptest! {
    #[test]
    fn a_call_parses_only_if_it_is_complete(call_id in 0..i32::MAX, method in ".{0,20}", body: Vec<u8>, cut in 1..30_usize) {
        let bytes = Bytes::from(call_with(call_id, &method, &body)).slice(4..);
        let parse = |bytes| Frame::parse(bytes)?.request([0; 16]);
        let request = parse(bytes.clone()).unwrap();
        prop_assert_eq!((request.method, request.body.to_vec()), (method, body));
        prop_assert!(parse(bytes.slice(..bytes.len() - cut)).is_err());
    }

    #[test]
    fn a_damaged_stream_ends_its_connection_and_returns_all_budgets(
        with_sasl: bool,
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
    ) {
        let start = if with_sasl {
[b"hrpc\x09\0\xdf".to_vec(), sasl(SaslState::Negotiate, "", None),
                sasl(SaslState::Initiate, "SIMPLE", None), context("anna", None)].concat()
} else {
login("anna", None)
};
        let mut bytes = [start, call(1, "whoami"), framed(PING_ID, &[]), call(2, "key")].concat();
        for (index, byte) in damage {
            *index.get_mut(&mut bytes) = byte;
        }
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_time().start_paused(true).build().unwrap().block_on(async {
            let limits = Limits::default();
            let harness = Harness::new(limits.clone());
            let (mut ours, theirs) = tokio::io::duplex(64 << 10);
            ours.write_all(&bytes).await.unwrap();
            let serving = serve(&harness.shared, &*harness.mock, Streams::new(tokio::io::split(theirs)), || ());
            assert!(timeout(2 * limits.idle_timeout, Box::pin(serving)).await.is_ok());
            assert_eq!(Arc::strong_count(&harness.shared), 1, "a call is still running");
            assert_eq!(harness.shared.request_memory.available_permits(), limits.request_memory as usize);
        });
    }
}
