//! `quarry gateway s3`: runs an S3 gateway.

use super::service::{self, Running};
use crate::context::Context;
use crate::parse::path::RemotePath;
use crate::parse::{local, value};
use anyhow::Result;
use quarry_client::{Client, Options};
use quarry_common::typed::clean;
use quarry_common::wire::meta::account::SecretKey;
use quarry_monitor::http::parse_listen;
use quarry_s3::{CertificateFiles, Config, LocalKey, Server};
use serde_json::json;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Serve S3 clients
///
/// A bucket is a directory and a key is a path: s3://photos/2026/a.jpg is the file
/// /photos/2026/a.jpg. Each request is signed with a user's access key, and has that
/// user's permissions.
///
/// Serves until SIGTERM or Ctrl-C. Run any number of gateways, with the client file
/// of a gateway user. All are active.
///
/// Example:
///   quarry user add s3-gateway --gateway --out gateway.toml
///   quarry --cluster gateway.toml gateway s3 --listen :9000 \
///       --tls-cert s3.crt --tls-key s3.key
///   quarry user key add anna
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct S3 {
    /// Address to listen on; :9000 is every interface
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:9000", value_parser = parse_listen)]
    listen: SocketAddr,
    /// Directory of the cluster whose subdirectories are the buckets
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: OsString,
    /// Also serve each bucket as the host BUCKET.NAME; repeat for more domains
    #[arg(long = "domain", value_name = "NAME", value_delimiter = ',', value_parser = domain)]
    domains: Vec<String>,
    /// Region that buckets report; clients may sign for any region
    #[arg(long, value_name = "NAME", default_value = "us-east-1")]
    region: String,
    /// Permissions that new objects and directories do not get, in octal
    #[arg(long, value_name = "MASK", default_value = "022", value_parser = umask)]
    umask: u16,
    /// Serve HTTPS with the certificate chain in this PEM file, which is read again every minute
    #[arg(long, value_name = "FILE", requires = "tls_key", value_parser = local::parser())]
    tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --tls-cert
    #[arg(long, value_name = "FILE", requires = "tls_cert", value_parser = local::parser())]
    tls_key: Option<PathBuf>,
    /// Allow plain HTTP on an address other than loopback, such as behind a TLS proxy
    #[arg(long, conflicts_with = "tls_cert")]
    allow_http: bool,
    /// Refuse presigned URLs that are valid for longer than this (0: refuse all)
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = value::duration)]
    max_presigned_life: Duration,
    /// Abort multipart uploads that are abandoned for this long (0: never)
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = value::duration)]
    upload_expiry: Duration,
    /// Number of requests that run at once; further ones wait
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..))]
    max_requests: u16,
    /// Memory that all uploads and downloads share, besides a small buffer for each [default: 32M to 2G, by machine size]
    #[arg(long, value_name = "SIZE", value_parser = value::size)]
    transfer_memory: Option<u64>,
    /// Also accept the key in $QUARRY_ACCESS_KEY and $QUARRY_SECRET_KEY, for this user
    #[arg(long, value_name = "USER")]
    key_user: Option<String>,
    /// Web origins that may use buckets without CORS rules, such as https://*.example.com, or 'none'
    #[arg(
        long = "cors-origin",
        value_name = "ORIGIN",
        default_value = "*",
        value_delimiter = ','
    )]
    #[allow(rustdoc::bare_urls, reason = "this is help text")]
    cors_origins: Vec<String>,
    /// Serve /metrics, /healthz and /readyz over HTTP, such as on 127.0.0.1:9431 [default: off]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_listen)]
    metrics_listen: Option<SocketAddr>,
}

impl S3 {
    /// Serves until SIGTERM or Ctrl-C.
    pub fn run(self, context: &Context) -> Result<()> {
        let metrics_listen = self.metrics_listen;
        let config = self.config()?;
        let start = async move |client: Client| -> quarry_common::Result<Running> {
            let server = Server::start(client, config).await?;
            let url = server.url();
            let listen = server.local_address().to_string();
            Ok(Running {
                json: json!({ "ready": true, "url": url, "listen": listen }),
                url,
                shutdown: Box::pin(async move {
                    server.shutdown().await;
                    Ok(())
                }),
            })
        };
        service::run(context, Options::default(), metrics_listen, start)
    }

    fn config(self) -> Result<Config> {
        let mut config = Config::default();
        config.listen = self.listen;
        config.root = RemotePath::parse(&self.root)?.bytes().to_vec();
        config.domains = self.domains;
        config.region = clean(&self.region).to_ascii_lowercase();
        config.umask = self.umask;
        let files = self.tls_cert.zip(self.tls_key);
        config.tls = files.map(|(chain, key)| CertificateFiles { chain, key });
        config.allow_http = self.allow_http;
        config.presigned_life_max = self.max_presigned_life;
        config.upload_expiry = self.upload_expiry;
        config.limits.requests = self.max_requests.into();
        config.limits.transfer_memory = self
            .transfer_memory
            .unwrap_or(config.limits.transfer_memory);
        config.local_key = self.key_user.as_deref().map(local_key).transpose()?;
        let origins = self
            .cors_origins
            .iter()
            .map(|text| clean(text).trim_end_matches('/').to_ascii_lowercase());
        config.cors_origins = origins.filter(|origin| origin != "none").collect();
        Ok(config)
    }
}

fn local_key(user: &str) -> Result<LocalKey> {
    let variable = |name| std::env::var(name).unwrap_or_default().trim().to_owned();
    let (id, secret) = (variable("QUARRY_ACCESS_KEY"), variable("QUARRY_SECRET_KEY"));
    let is_plain = id
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    anyhow::ensure!(
        is_plain && (3..=128).contains(&id.len()),
        "QUARRY_ACCESS_KEY must have 3 to 128 characters from A-Z a-z 0-9 . _ -"
    );
    anyhow::ensure!(
        (8..=128).contains(&secret.len()),
        "QUARRY_SECRET_KEY must have 8 to 128 bytes"
    );
    Ok(LocalKey {
        user: clean(user),
        id,
        secret: SecretKey(secret),
    })
}

/// Parses a domain, also as a URL or as the wildcard of a certificate. The gateway checks the rest.
fn domain(text: &str) -> Result<String, &'static str> {
    let text = clean(text).to_ascii_lowercase();
    let host = text
        .split_once("://")
        .map_or(text.as_str(), |(_, rest)| rest);
    let name = host.split([':', '/']).next().unwrap_or_default();
    match name.trim_start_matches('*').trim_matches('.') {
        "" => Err("expected a DNS name, such as s3.example.com"),
        name => Ok(name.to_owned()),
    }
}

fn umask(text: &str) -> Result<u16, &'static str> {
    let mask = u16::from_str_radix(&clean(text), 8).ok();
    let mask = mask.filter(|mask| *mask <= 0o777);
    mask.ok_or("expected an octal number up to 777, such as 022 or 077")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pasted_values_work_like_clean_ones() {
        for text in [
            "s3.test",
            " S3.test.\r\n",
            "*.s3.test",
            "https://s3.test:9000/",
        ] {
            assert_eq!(domain(text).as_deref(), Ok("s3.test"), "{text}");
        }
        assert!(domain(":9000").is_err());
        assert_eq!(umask(" 0027\n"), Ok(0o27));
        assert!(umask("8").is_err() && umask("1000").is_err());
    }
}
