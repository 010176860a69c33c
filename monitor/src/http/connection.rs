//! Serves the requests of one connection, within the limits on size and time.

use super::{Limits, PeerAddress};
use axum::Router;
use axum::http::{Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::convert::Infallible;
use std::net::SocketAddr;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

/// hyper refuses a smaller buffer.
const BUFFER_LEN_MIN: usize = 8 << 10;

/// Serves a connection until it ends. Its errors concern only the client, so they are logged at debug level.
pub(super) async fn serve(
    stream: TcpStream,
    peer: SocketAddr,
    router: Router,
    tls: Option<TlsAcceptor>,
    limits: Limits,
) {
    // Without it responses are only slower.
    stream.set_nodelay(true).ok();
    let Some(tls) = tls else {
        return Box::pin(serve_requests(stream, peer, router, limits)).await;
    };
    match timeout(limits.head_timeout, tls.accept(stream)).await {
        Ok(Ok(stream)) => Box::pin(serve_requests(stream, peer, router, limits)).await,
        Ok(Err(error)) => tracing::debug!(%peer, %error, "a TLS handshake failed"),
        Err(_) => tracing::debug!(%peer, "a TLS handshake timed out"),
    }
}

async fn serve_requests<S>(stream: S, peer: SocketAddr, router: Router, limits: Limits)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let service = service_fn(move |request| respond(request, peer, router.clone(), limits));
    let head_len = limits.head_len.max(BUFFER_LEN_MIN);
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.head_timeout)
        .max_header_size(head_len)
        .max_buf_size(head_len)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    let mut ended = timeout(limits.connection_life, connection.as_mut()).await;
    if ended.is_err() {
        connection.as_mut().graceful_shutdown();
        ended = timeout(limits.request_timeout, connection).await;
    }
    match ended {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%peer, %error, "an HTTP connection failed"),
        Err(_) => tracing::debug!(%peer, "an HTTP client did not read its response in time"),
    }
}

async fn respond(
    mut request: Request<Incoming>,
    peer: SocketAddr,
    router: Router,
    limits: Limits,
) -> Result<Response, Infallible> {
    // The length of a chunked body is unknown.
    let len = request.body().size_hint().upper();
    if len.is_none_or(|len| len > limits.body_len) {
        let text = format!("a request body is limited to {} bytes\n", limits.body_len);
        let close = [(header::CONNECTION, "close")];
        return Ok((StatusCode::PAYLOAD_TOO_LARGE, close, text).into_response());
    }
    request.extensions_mut().insert(PeerAddress(peer));
    let handling = TowerToHyperService::new(router).call(request);
    let handled = timeout(limits.request_timeout, handling).await;
    handled.unwrap_or_else(|_| {
        let text = "the request timed out: try again\n";
        Ok((StatusCode::SERVICE_UNAVAILABLE, text).into_response())
    })
}
