//! WebHDFS, and the page behind `hdfs fsck`. Each request becomes calls of the [`namenode`](crate::namenode).

mod changes;
mod data_url;
mod fsck;
mod login;
mod params;
mod pending;
mod queries;
mod request;
mod transfer;

use crate::config::Web;
use crate::gateway::Gateway;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use quarry_monitor::tcp::socket::Socket;
use quarry_monitor::tcp::{self, Acceptor, Slot};
use quarry_monitor::tls::Certificate;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// A ticket of 64 KiB fits, in base64.
const HEAD_LEN_MAX: usize = 96 << 10;

const CERTIFICATE_RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// A bound HTTP port.
pub(crate) struct Listener {
    socket: TcpListener,
    port: u16,
    tls: Option<(TlsAcceptor, Arc<Certificate>)>,
}

/// A client's connection.
struct Connection {
    gateway: Arc<Gateway>,
    peer: SocketAddr,
    slot: Slot,
    pending: Arc<pending::PendingFiles>,
    tls: Option<TlsAcceptor>,
}

fn scheme(has_tls: bool) -> &'static str {
    if has_tls { "https" } else { "http" }
}

impl Listener {
    pub fn bind(settings: &Web) -> quarry_common::Result<Listener> {
        let mut tls = None;
        if let Some((chain, key)) = settings.tls.clone() {
            let certificate = Certificate::from_files(chain, key)?;
            tls = Some((certificate.https_acceptor()?, certificate));
        }
        let (socket, address) = tcp::bind(settings.listen)?;
        Ok(Listener {
            socket,
            port: address.port(),
            tls,
        })
    }

    pub fn url(&self, host: &str) -> String {
        format!("{}://{host}:{}", scheme(self.tls.is_some()), self.port)
    }

    /// Serves connections until it is dropped.
    pub async fn accept(self, gateway: Arc<Gateway>) {
        let limits = &gateway.config.limits;
        let (tls, certificate) = self.tls.unzip();
        if let Some(certificate) = certificate {
            gateway.stop.spawn_cancellable(
                "webhdfs certificate",
                certificate.keep_current(CERTIFICATE_RELOAD_INTERVAL),
            );
        }
        let mut acceptor = Acceptor::new(
            self.socket,
            limits.connections,
            limits.connections_per_address,
        );
        let pending = Arc::default();
        loop {
            let (stream, peer, slot) = acceptor.accept().await;
            let connection = Arc::new(Connection {
                gateway: Arc::clone(&gateway),
                peer,
                slot,
                tls: tls.clone(),
                pending: Arc::clone(&pending),
            });
            gateway.stop.spawn("webhdfs connection", async move {
                if let Some(Err(error)) = connection
                    .slot
                    .evicted
                    .run_until_cancelled(Box::pin(connection.serve(stream)))
                    .await
                {
                    tracing::debug!(%peer, %error, "closed a connection");
                }
            });
        }
    }
}

impl Connection {
    async fn serve(self: &Arc<Self>, stream: TcpStream) -> io::Result<()> {
        let limits = &self.gateway.config.limits;
        stream.set_nodelay(true)?;
        // The body of a redirected or refused upload is never read. Readers may pause as long as on the data port.
        let socket = Socket::new(stream, limits.idle_timeout, Arc::new(true.into()));
        match &self.tls {
            None => self.serve_requests(socket).await,
            Some(tls) => {
                self.serve_requests(
                    tokio::time::timeout(limits.handshake_timeout, tls.accept(socket)).await??,
                )
                .await
            }
        }
    }

    async fn serve_requests(
        self: &Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + 'static,
    ) -> io::Result<()> {
        let service =
            hyper::service::service_fn(|request: http::Request<hyper::body::Incoming>| {
                let connection = Arc::clone(self);
                Box::pin(async move {
                    Ok::<_, Infallible>(
                        request::answer(&connection, request.map(axum::body::Body::new)).await,
                    )
                })
            });
        let serving = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.gateway.config.limits.idle_timeout)
            .max_header_size(HEAD_LEN_MAX)
            // Hadoop's clients look some headers up by their exact spelling.
            .title_case_headers(true)
            .serve_connection(TokioIo::new(stream), service);
        let mut serving = std::pin::pin!(serving);
        tokio::select! {
            ended = serving.as_mut() => return ended.map_err(io::Error::other),
            () = self.gateway.stop.stopped() => serving.as_mut().graceful_shutdown(),
        }
        serving.await.map_err(io::Error::other)
    }
}
