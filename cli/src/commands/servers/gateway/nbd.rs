//! `quarry gateway nbd`: runs an NBD gateway.

use super::service::{self, Running};
use crate::context::Context;
use crate::error::UsageError;
use crate::parse::{local, value};
use anyhow::Result;
use quarry_client::{Client, Options};
use quarry_common::typed::clean;
use quarry_monitor::http::parse_listen;
use quarry_nbd::{Config, Listen, PORT, Server, TlsFiles};
use serde_json::json;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// Requests wait through any outage, because an IO error makes a guest's file system abort.
const NO_DEADLINE: Duration = Duration::from_secs(50 * 365 * 86_400);

/// Serve block volumes to QEMU and other NBD clients
///
/// The name of an export is the path of a volume, and a volume has one writer at a
/// time. Every client acts as the user of the gateway's client file, so run it as
/// an ordinary user who owns the volumes.
///
/// Serves until SIGTERM or Ctrl-C. An address beyond loopback needs TLS with client
/// certificates.
///
/// Example:
///   quarry volume create /vm/disk --size 20G
///   quarry gateway nbd --listen unix:nbd.sock
///   qemu-img info 'nbd+unix:///vm/disk?socket=nbd.sock'
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Nbd {
    /// Address to listen on: unix:PATH, HOST:PORT or PORT
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:10809", value_parser = listen)]
    listen: Listen,
    /// Export every volume read-only, which takes no lock
    #[arg(long)]
    read_only: bool,
    /// Make every write durable before acknowledging it, so that clients can safely reconnect after a crash
    #[arg(long, conflicts_with = "read_only")]
    write_through: bool,
    /// How long a client waits for a volume that has another writer [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = value::seconds)]
    attach_timeout: Option<Duration>,
    /// Require TLS, with the certificate chain in this PEM file
    #[arg(long, value_name = "FILE", value_parser = local::parser())]
    tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --tls-cert
    #[arg(long, value_name = "FILE", value_parser = local::parser())]
    tls_key: Option<PathBuf>,
    /// Admit clients with a certificate from the CA in this PEM file
    #[arg(long, value_name = "FILE", value_parser = local::parser())]
    tls_client_ca: Option<PathBuf>,
    /// Refuse the client certificates in this PEM revocation list
    #[arg(long, value_name = "FILE", requires = "tls_cert", value_parser = local::parser())]
    tls_crl: Option<PathBuf>,
    /// Serve /metrics, /healthz and /readyz over HTTP, such as on 127.0.0.1:9432 [default: off]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen)]
    metrics_listen: Option<SocketAddr>,
}

impl Nbd {
    /// Serves until SIGTERM or Ctrl-C.
    pub fn run(self, context: &Context) -> Result<()> {
        let metrics_listen = self.metrics_listen;
        let config = self.config()?;
        let has_tls = config.tls.is_some();
        let start = async move |client: Client| -> quarry_common::Result<Running> {
            let server = Server::start(client, config).await?;
            let url = url(server.address(), has_tls);
            let listen = server.address().to_string();
            Ok(Running {
                json: json!({ "ready": true, "url": url, "listen": listen }),
                url,
                shutdown: Box::pin(server.shutdown()),
            })
        };
        let options = Options {
            meta_deadline: NO_DEADLINE,
            data_deadline: NO_DEADLINE,
            ..Options::default()
        };
        service::run(context, options, metrics_listen, start)
    }

    fn config(self) -> Result<Config, UsageError> {
        let mut config = Config::default();
        config.listen = self.listen;
        config.read_only = self.read_only;
        config.write_through = self.write_through;
        config.attach_timeout = self.attach_timeout.unwrap_or(config.attach_timeout);
        config.tls = match (self.tls_cert, self.tls_key, self.tls_client_ca) {
            (None, None, None) => None,
            (Some(chain), Some(key), Some(client_ca)) => Some(TlsFiles {
                chain,
                key,
                client_ca,
                crl: self.tls_crl,
            }),
            _ => {
                let text = "TLS needs all of --tls-cert, --tls-key and --tls-client-ca";
                return Err(UsageError::new(text));
            }
        };
        let checked = config.check();
        checked.map_err(|error| UsageError::new(error.text))?;
        Ok(config)
    }
}

/// Parses the path of a Unix socket, or a TCP address with an optional port.
fn listen(typed: &str) -> Result<Listen, String> {
    let text = clean(typed);
    let mut schemes = ["nbd://", "nbds://"].into_iter();
    let authority = schemes.find_map(|scheme| text.strip_prefix(scheme));
    let is_path = authority.is_none() && (text.contains('/') || text.ends_with(".sock"));
    match text.strip_prefix("unix:") {
        Some("") => Err("expected a path after 'unix:', such as unix:/run/nbd.sock".to_owned()),
        Some(path) => Ok(Listen::Unix(path.strip_prefix("//").unwrap_or(path).into())),
        None if is_path => Ok(Listen::Unix(PathBuf::from(&text))),
        None => tcp_address(authority.unwrap_or(&text).trim_end_matches('/')).map(Listen::Tcp),
    }
}

fn tcp_address(text: &str) -> Result<SocketAddr, String> {
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok((ip, PORT).into());
    }
    let has_port = text.contains(':') || text.bytes().all(|byte| byte.is_ascii_digit());
    let parsed = if has_port {
        parse_listen(text)
    } else {
        parse_listen(&format!("{text}:{PORT}"))
    };
    parsed.map_err(|_| "expected unix:PATH, or an address such as 127.0.0.1:10809".to_owned())
}

/// Returns the URI of a gateway, without an export.
fn url(address: &Listen, has_tls: bool) -> String {
    let scheme = if has_tls { "nbds" } else { "nbd" };
    match address {
        Listen::Tcp(_) => format!("{scheme}://{address}"),
        Listen::Unix(_) => format!("{scheme}+unix:///?socket={address}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_takes_socket_paths_and_tcp_addresses() {
        for (text, path) in [
            ("unix:a", "a"),
            ("unix:///run/a", "/run/a"),
            (" /run/a\r\n", "/run/a"),
            ("nbd.sock", "nbd.sock"),
        ] {
            assert_eq!(listen(text), Ok(Listen::Unix(path.into())), "{text}");
        }
        for text in ["10809", "127.0.0.1", "nbd://127.0.0.1:10809/"] {
            assert_eq!(listen(text), Ok(Config::default().listen), "{text}");
        }
        for text in ["", "unix:", "nbd://", "127.0.0.1:70000"] {
            assert!(listen(text).is_err(), "{text}");
        }
    }
}
