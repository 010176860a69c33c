//! `quarry bench link`: measures one bare TLS stream between two machines, the limit of an encrypted read.
//!
//! The client sends a length as eight big-endian bytes, and the listener answers with that many bytes.

use super::cpu::Processes;
use super::drive::Meter;
use super::parse_positive;
use super::report::{Report, Work};
use anyhow::{Context as _, Result, ensure};
use quarry_admin::text::format::human;
use quarry_client::ClientFile;
use quarry_command::context::{Context, interruptible};
use quarry_command::parse::address::Address;
use quarry_common::identity::{Identity, tls};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsAcceptor, TlsConnector};

const DEFAULT_PORT: u16 = 7490;

/// The size of one write or read, in bytes.
const BUFFER_LEN: usize = 1 << 20;

/// How long either end waits for the other. The listener serves one client at a time.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Options of `bench link`.
#[derive(Debug, clap::Args)]
pub struct Link {
    /// Address of the listener (default port 7490)
    #[arg(value_name = "HOST:PORT")]
    address: String,
    /// Listen on this address and send data to clients, until Ctrl-C
    #[arg(long, conflicts_with = "size")]
    listen: bool,
    /// Amount of data to receive
    #[arg(long, default_value = "1G", value_parser = parse_positive)]
    size: u64,
}

impl Link {
    /// Runs the command. It needs a client file, but no running cluster.
    ///
    /// # Errors
    /// The address cannot be used, the other end has another user's client file, or it stops responding.
    pub async fn run(&self, context: &Context) -> Result<()> {
        let address = Address::parse(&self.address, DEFAULT_PORT)?;
        let (_, file) = ClientFile::find(context.cluster.as_deref())?;
        let identity = file.identity()?;
        if self.listen {
            return interruptible(listen(context, &identity, &address)).await;
        }
        let measured = interruptible(measure(&identity, address.text(), self.size));
        measured.await?.print(context)
    }
}

async fn listen(context: &Context, identity: &Identity, address: &Address) -> Result<()> {
    let acceptor = TlsAcceptor::from(Arc::new(tls::server(identity)?));
    let listener = TcpListener::bind(address.text())
        .await
        .with_context(|| format!("cannot listen on {}", address.text()))?;
    let local = listener.local_addr()?;
    if context.json {
        context.print_json(&json!({ "listening": local.to_string() }))?
    } else {
        context.print(&format!("listening on {local}\n"))?
    }
    loop {
        let (socket, peer) = listener.accept().await?;
        if let Err(error) = send(&acceptor, socket).await {
            tracing::warn!("cannot serve {peer}: {error:#}");
        }
    }
}

async fn send(acceptor: &TlsAcceptor, socket: TcpStream) -> Result<()> {
    socket.set_nodelay(true)?;
    let mut stream = timeout(STALL_TIMEOUT, acceptor.accept(socket)).await??;
    let mut left = timeout(STALL_TIMEOUT, stream.read_u64()).await??;
    let buffer = vec![1; BUFFER_LEN];
    while left > 0 {
        let len = left.min(BUFFER_LEN as u64);
        timeout(STALL_TIMEOUT, stream.write_all(&buffer[..len as usize])).await??;
        left -= len;
    }
    Ok(timeout(STALL_TIMEOUT, stream.shutdown()).await??)
}

async fn measure(identity: &Identity, address: String, len: u64) -> Result<Report> {
    let connector = TlsConnector::from(Arc::new(tls::client(identity)?));
    let what = format!("receive {} from {address}", human(len));
    // A process's first handshake seeds the random number generator, which must not count as time on the link.
    receive(&connector, &address, 1).await.with_context(|| {
        format!(
            "cannot receive from {address} (run 'quarry bench link --listen {address}' there, with a client file of \
             the same user)"
        )
    })?;
    let operation = move |_, _| {
        let connector = connector.clone();
        let address = address.clone();
        async move {
            let received = receive(&connector, &address, len).await;
            received.with_context(|| format!("cannot receive from {address}"))
        }
    };
    let meter = Meter::new(Processes::client_only(), &[]);
    let figure = meter.drive("TLS over TCP", (1, 1), Work::Bytes(len), None, operation);
    Ok(Report {
        what,
        figures: vec![figure.await?],
        limits: Vec::new(),
        notes: vec!["CPU and switches: the receiving process only".into()],
    })
}

async fn receive(connector: &TlsConnector, address: &str, len: u64) -> Result<()> {
    let socket = timeout(STALL_TIMEOUT, TcpStream::connect(address)).await??;
    socket.set_nodelay(true)?;
    let name = ServerName::try_from(tls::SERVER_NAME)?;
    let mut stream = timeout(STALL_TIMEOUT, connector.connect(name, socket)).await??;
    stream.write_u64(len).await?;
    stream.flush().await?;
    let mut buffer = vec![0; BUFFER_LEN];
    let mut received = 0;
    while received < len {
        let read = timeout(STALL_TIMEOUT, stream.read(&mut buffer)).await??;
        ensure!(read > 0, "the stream ended after {received} of {len} bytes");
        received += read as u64;
    }
    Ok(())
}
