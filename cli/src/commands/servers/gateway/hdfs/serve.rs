//! The flags of a gateway, and its start.

use super::values;
use crate::commands::admin::access::user;
use crate::commands::servers::gateway::service::{self, Running};
use crate::context::Context;
use crate::parse::{local, value};
use anyhow::Result;
use quarry_client::{Client, Options};
use quarry_hdfs::{Config, Kerberos, Network, Principal, Protection, Server, Simple, Web};
use quarry_monitor::http::parse_listen;
use serde_json::json;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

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
    /// With --simple, also admit the names of superusers ('quarry user superuser')
    #[arg(long, requires = "simple")]
    simple_superusers: bool,
    /// Accept Kerberos tickets, with the keys in this file
    #[arg(long, value_name = "FILE", requires = "principal", value_parser = local::parser())]
    keytab: Option<PathBuf>,
    /// This gateway's principal in --keytab; _HOST stands for the name in --advertise, or else --host
    #[arg(long, value_name = "SERVICE/HOST@REALM", requires = "keytab")]
    principal: Option<Principal>,
    /// Levels that clients may choose for calls and data: authentication, integrity, privacy
    #[arg(
        long,
        value_name = "LEVEL",
        value_delimiter = ',',
        default_value = "authentication"
    )]
    protection: Vec<Protection>,
    /// How long the token of a Kerberos client lasts without a renewal
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = value::duration)]
    token_renew_interval: Duration,
    /// Make clients use the trash, and delete its entries after this time (0: off)
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = value::duration)]
    trash_interval: Duration,
    /// Serve WebHDFS and 'hdfs fsck', such as on 0.0.0.0:9870 [default: off]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen)]
    http_listen: Option<SocketAddr>,
    /// Serve WebHDFS over HTTPS with the certificate chain in this PEM file, which is read again every minute
    #[arg(long, value_name = "FILE", requires_all = ["tls_key", "http_listen"], value_parser = local::parser())]
    tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --tls-cert
    #[arg(long, value_name = "FILE", requires = "tls_cert", value_parser = local::parser())]
    tls_key: Option<PathBuf>,
    /// Serve /metrics, /healthz and /readyz over HTTP, such as on 127.0.0.1:9430 [default: off]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen)]
    metrics_listen: Option<SocketAddr>,
}

impl Serve {
    /// Serves until SIGTERM or Ctrl-C.
    pub fn run(self, context: &Context) -> Result<()> {
        let options = Options {
            host: self.host.clone(),
            ..Options::default()
        };
        let metrics_listen = self.metrics_listen;
        let config = self.config();
        let start = async move |client: Client| -> quarry_common::Result<Running> {
            let server = Server::start(client, config).await?;
            let (address, listen) = (server.advertised_address(), server.local_address());
            let mut json =
                json!({ "ready": true, "address": address, "listen": listen.to_string() });
            if let Some(url) = server.web_url() {
                json["webhdfs"] = url.into();
            }
            Ok(Running {
                url: format!("hdfs://{address}"),
                json,
                shutdown: Box::pin(async move {
                    server.shutdown().await;
                    Ok(())
                }),
            })
        };
        service::run(context, options, metrics_listen, start)
    }

    fn config(self) -> Config {
        let mut config = Config::default();
        config.listen = self.listen;
        config.advertise = self.advertise;
        config.simple_superusers = self.simple_superusers;
        config.kerberos = self
            .keytab
            .zip(self.principal)
            .map(|(keytab, principal)| Kerberos { keytab, principal });
        config.protection = self.protection;
        config.token_renew_interval = self.token_renew_interval;
        config.trash_interval = Some(self.trash_interval).filter(|interval| !interval.is_zero());
        let tls = self.tls_cert.zip(self.tls_key);
        config.web = self.http_listen.map(|listen| Web { listen, tls });
        if !self.simple.is_empty() {
            config.simple = Some(Simple {
                networks: self.simple,
                fallback_user: self.simple_user,
            });
        }
        config
    }
}
