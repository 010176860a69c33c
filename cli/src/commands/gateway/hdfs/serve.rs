//! Runs a gateway until a signal arrives.

use super::values;
use crate::commands::user;
use crate::context::runtime::service::{self, Stopped};
use crate::context::{Context, connect};
use crate::error::Interrupted;
use anyhow::Result;
use quarry_client::{ClientFile, Options};
use quarry_hdfs::{Config, Network, Server, Simple};
use quarry_monitor::Exporter;
use quarry_monitor::http::parse_listen;
use serde_json::json;
use std::net::SocketAddr;
use std::time::Duration;

/// How long a stop waits for the cluster. Everything that the gateway has acknowledged is already durable.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub struct Serve {
    /// Address to listen on; 0.0.0.0:8020 is every interface
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8020", value_parser = values::listen)]
    listen: SocketAddr,
    /// Address at which clients reach this gateway [default: that of --listen, or for a wildcard
    /// the address that faces the metaservers]
    #[arg(long, value_name = "HOST[:PORT]", value_parser = values::advertised)]
    advertise: Option<String>,
    /// Name of this machine in the cluster map, as in its dataserver's 'host' setting [default:
    /// the host name]
    #[arg(long, value_name = "NAME", value_parser = values::host)]
    host: Option<String>,
    /// Admit clients from these networks without a token, such as 10.0.0.0/24,127.0.0.1
    ///
    /// This is Hadoop's SIMPLE authentication: the gateway trusts the user name that
    /// a client gives, so anyone there can act as any ordinary user. Nobody can act
    /// as an admin or as root.
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', value_parser = values::network, verbatim_doc_comment)]
    simple: Vec<Network>,
    /// With --simple, the ordinary user that root, admins and unknown names act as [default: refuse them]
    #[arg(long, value_name = "USER", requires = "simple", value_parser = user::name)]
    simple_user: Option<String>,
    /// Serve /metrics, /healthz and /readyz over HTTP, such as on 127.0.0.1:9430 [default: off]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen)]
    metrics_listen: Option<SocketAddr>,
}

impl Serve {
    /// Serves until SIGTERM or Ctrl-C.
    pub fn run(self, context: &Context) -> Result<()> {
        let found = ClientFile::find(context.cluster.as_deref())?;
        let options = Options {
            host: self.host.clone(),
            ..Options::default()
        };
        let metrics_listen = self.metrics_listen;
        let config = self.config();
        service::run(async move |mut stopped: Stopped| {
            let _exporter = metrics_listen.map(Exporter::start).transpose()?;
            let start = async {
                let client = connect(found, options).await?;
                match Server::start(client.clone(), config).await {
                    Ok(server) => Ok((client, server)),
                    Err(error) => {
                        client.close().await.ok();
                        Err(anyhow::Error::from(error))
                    }
                }
            };
            let (client, server) = tokio::select! {
                started = Box::pin(start) => started?,
                () = &mut stopped => return Err(Interrupted.into()),
            };
            let announced = announce(context, &server);
            if announced.is_ok() {
                stopped.await;
            }
            let stop = Box::pin(async {
                server.shutdown().await;
                client.close().await
            });
            match tokio::time::timeout(STOP_TIMEOUT, stop).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "cannot close the session"),
                Err(_) => tracing::warn!("stopping without an answer from the cluster"),
            }
            announced
        })
    }

    fn config(self) -> Config {
        let mut config = Config::default();
        config.listen = self.listen;
        config.advertise = self.advertise;
        if !self.simple.is_empty() {
            config.simple = Some(Simple {
                networks: self.simple,
                fallback_user: self.simple_user,
            });
        }
        config
    }
}

/// Prints one line, so that a script can wait for it.
fn announce(context: &Context, server: &Server) -> Result<()> {
    let (address, listen) = (server.advertised_address(), server.local_address());
    let object = json!({ "ready": true, "address": address, "listen": listen.to_string() });
    context.print(&match context.json {
        true => format!("{object}\n"),
        false => format!("ready: hdfs://{address}\n"),
    })
}
