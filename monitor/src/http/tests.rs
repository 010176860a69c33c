//! Tests of the limits, with real connections on the loopback address.

use super::*;
use axum::extract::Request;
use axum::routing::get;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;

const SHORT: Duration = Duration::from_millis(50);

/// The deadline of a test's step. The limits that a test does not shorten are longer.
const DEADLINE: Duration = Duration::from_secs(60);

const GET: &str = "GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";

fn without_timeouts() -> Limits {
    Limits {
        head_timeout: 10 * DEADLINE,
        request_timeout: 10 * DEADLINE,
        connection_life: 10 * DEADLINE,
        ..Limits::default()
    }
}

async fn peer(request: Request) -> String {
    let PeerAddress(address) = request.extensions().get::<PeerAddress>().unwrap();
    address.ip().to_string()
}

fn start(limits: Limits) -> (SocketAddr, JoinHandle<()>) {
    let router = Router::new()
        .route("/", get(peer))
        .route("/stuck", get(std::future::pending::<()>));
    let listener = Listener::bind(([127, 0, 0, 1], 0).into(), "a test").unwrap();
    let address = listener.local_addr();
    (address, tokio::spawn(listener.serve(router, None, limits)))
}

async fn send(address: SocketAddr, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    // The server may have refused the connection already.
    stream.write_all(request.as_bytes()).await.ok();
    stream
}

/// Everything that the server sends before it closes or resets the connection.
async fn rest(mut stream: TcpStream) -> String {
    let mut bytes = Vec::new();
    let reading = timeout(DEADLINE, stream.read_to_end(&mut bytes));
    reading.await.expect("the server keeps the connection").ok();
    String::from_utf8(bytes).unwrap()
}

async fn exchange(address: SocketAddr, request: &str) -> String {
    rest(send(address, request).await).await
}

#[tokio::test]
async fn oversized_requests_are_refused() {
    let (address, _server) = start(without_timeouts());
    let long_head = format!("GET / HTTP/1.1\r\nx: {}\r\n\r\n", "a".repeat(17 << 10));
    for (request, status) in [
        (long_head.as_str(), "431"),
        ("GET / HTTP/1.1\r\ncontent-length: 1\r\n\r\n", "413"),
        (
            "GET / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n",
            "413",
        ),
        ("\x16\x03\x01 not HTTP\r\n\r\n", "400"),
        (GET, "200"),
    ] {
        let response = exchange(address, request).await;
        assert_eq!(response.split(' ').nth(1), Some(status), "{response}");
    }
    assert!(exchange(address, GET).await.ends_with("\r\n\r\n127.0.0.1"));
}

#[tokio::test]
async fn silent_and_unfinished_requests_are_disconnected() {
    let (address, _server) = start(Limits {
        head_timeout: SHORT,
        ..without_timeouts()
    });
    for request in ["", "GET / HTTP/1.1\r\nhost"] {
        assert!(!exchange(address, request).await.contains(" 200 "));
    }
}

#[tokio::test]
async fn a_stuck_handler_times_out() {
    let (address, _server) = start(Limits {
        request_timeout: SHORT,
        ..without_timeouts()
    });
    let response = exchange(address, &GET.replacen('/', "/stuck", 1)).await;
    assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
}

#[tokio::test]
async fn an_old_connection_is_closed() {
    let (address, _server) = start(Limits {
        connection_life: SHORT,
        request_timeout: SHORT,
        ..without_timeouts()
    });
    assert!(!exchange(address, "GET / HT").await.contains(" 200 "));
}

#[tokio::test]
async fn connections_beyond_a_limit_are_closed_until_one_ends() {
    for (connections, connections_per_address) in [(2, 9), (9, 2)] {
        let (address, server) = start(Limits {
            connections,
            connections_per_address,
            ..without_timeouts()
        });
        let (first, second) = (send(address, "").await, send(address, "").await);
        assert_eq!(exchange(address, GET).await, "");
        drop(first);
        let admitted = async { while exchange(address, GET).await.is_empty() {} };
        timeout(DEADLINE, admitted).await.unwrap();
        server.abort();
        assert_eq!(rest(second).await, "");
    }
}
