//! The settings of a gateway.

use quarry_common::computer::Computer;
use quarry_common::wire::meta::account::SecretKey;
use quarry_common::{Code, Error, Result};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

const WEEK: Duration = Duration::from_secs(7 * 86_400);

/// The settings of a gateway. Start from [`Config::default`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The address to listen on. Default: `127.0.0.1:9000`.
    pub listen: SocketAddr,
    /// The absolute path of the directory whose subdirectories are the buckets. Default: `/`.
    pub root: Vec<u8>,
    /// The domains in which `BUCKET.DOMAIN` names a bucket, besides `localhost`.
    pub domains: Vec<String>,
    /// The region that buckets report. Signatures for any region are accepted. Default: `us-east-1`.
    pub region: String,
    /// The permissions that new files and directories do not get. Default: `0o022`.
    pub umask: u16,
    /// The certificate for HTTPS. Default: plain HTTP.
    pub tls: Option<CertificateFiles>,
    /// Allows plain HTTP on an address other than loopback. Default: no.
    pub allow_http: bool,
    /// The longest life of a presigned URL. Zero refuses them all. Default: 7 days, as on AWS.
    pub presigned_life_max: Duration,
    /// How long an unfinished multipart upload is kept. Zero is for ever. Default: 7 days.
    pub upload_expiry: Duration,
    /// The web origins that may use a bucket without CORS rules. `*` matches any text. Default: all, as in MinIO.
    pub cors_origins: Vec<String>,
    /// A further access key, which only this gateway knows. Default: none.
    pub local_key: Option<LocalKey>,
    /// Limits and timeouts.
    pub limits: Limits,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            listen: (Ipv4Addr::LOCALHOST, 9000).into(),
            root: b"/".to_vec(),
            domains: Vec::new(),
            region: "us-east-1".to_owned(),
            umask: 0o022,
            tls: None,
            allow_http: false,
            presigned_life_max: WEEK,
            upload_expiry: WEEK,
            cors_origins: vec!["*".to_owned()],
            local_key: None,
            limits: Limits::default(),
        }
    }
}

/// An access key that is configured at a gateway instead of stored in the cluster.
#[derive(Clone, Debug)]
pub struct LocalKey {
    /// The user as whom it acts.
    pub user: String,
    /// The access key id.
    pub id: String,
    /// The secret.
    pub secret: SecretKey,
}

/// A certificate chain and its private key, in PEM files that are read again every minute. They may be the same file.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// The chain, starting with the gateway's certificate.
    pub chain: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// Resource limits for one client and for all together. Start from [`Limits::default`].
///
/// On a large computer, the defaults for all together are up to eight times those given here.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Limits {
    /// Open connections. Default: 8,192.
    pub connections: usize,
    /// Open connections from one IP address. Default: 4,096.
    pub connections_per_address: usize,
    /// Requests that execute, other than while they transfer an object. Further ones wait. Default: 256.
    pub requests: usize,
    /// How long a request waits for its turn before it gets `SlowDown`. Default: 30 s.
    pub queue_timeout: Duration,
    /// The bytes of a request's line and headers. Default: 64 KiB.
    pub head_len: usize,
    /// The bytes of an XML body. A list of 10,000 parts with checksums has about 2 MiB. Default: 4 MiB.
    pub xml_len: usize,
    /// How long a TLS handshake may take. Default: 10 s.
    pub handshake_timeout: Duration,
    /// How long a connection may take to send the head of its next request. Default: 5 min.
    pub idle_timeout: Duration,
    /// How long a client may neither send nor receive in the middle of a body. Default: 60 s.
    pub stall_timeout: Duration,
    /// The bytes that all uploads and downloads share, besides a small buffer for each. Default: 256 MiB, or a
    /// quarter of the memory of the computer or cgroup if that is less.
    pub transfer_memory: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits::of(Computer::current())
    }
}

impl Limits {
    fn of(computer: Computer) -> Limits {
        let scale = computer.scale();
        Limits {
            connections: 8_192 * scale,
            connections_per_address: 4_096,
            requests: 256 * scale,
            queue_timeout: Duration::from_secs(30),
            head_len: 64 << 10,
            xml_len: 4 << 20,
            handshake_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(300),
            stall_timeout: Duration::from_secs(60),
            transfer_memory: computer.buffers(256 << 20, 4),
        }
    }
}

impl Config {
    pub(crate) fn check(&self) -> Result<()> {
        match self.problem().or_else(|| self.limits.problem()) {
            Some(text) => Err(Error::new(Code::Configuration, text)),
            None => Ok(()),
        }
    }

    fn problem(&self) -> Option<String> {
        let is_loopback = self.listen.ip().to_canonical().is_loopback();
        if self.tls.is_none() && !self.allow_http && !is_loopback {
            return Some(format!(
                "{} is reachable from other machines, and plain HTTP would show them all data: give a certificate \
                 with --tls-cert and --tls-key, or pass --allow-http on a trusted network",
                self.listen
            ));
        }
        if !self.root.starts_with(b"/") {
            let root = self.root.escape_ascii();
            return Some(format!("invalid root '{root}': expected an absolute path"));
        }
        if self.umask > 0o777 {
            let umask = self.umask;
            return Some(format!("invalid umask {umask:o}: expected 0 to 777"));
        }
        if !is_label(&self.region) {
            let region = self.region.escape_debug();
            return Some(format!(
                "invalid region '{region}': expected lower-case letters, digits and hyphens, such as us-east-1"
            ));
        }
        let is_origin = |text: &str| {
            text == "*"
                || text
                    .split_once("://")
                    .is_some_and(|(_, host)| !host.contains('/'))
        };
        if let Some(origin) = self.cors_origins.iter().find(|text| !is_origin(text)) {
            let origin = origin.escape_debug();
            return Some(format!(
                "invalid origin '{origin}': expected a scheme and a host, such as https://app.example.com"
            ));
        }
        let mut domains = self.domains.iter();
        let domain = domains.find(|domain| !domain.split('.').all(is_label))?;
        Some(format!(
            "invalid domain '{}': expected a DNS name in lower case, such as s3.example.com",
            domain.escape_debug()
        ))
    }
}

fn is_label(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=63).contains(&text.len()) && text.bytes().all(is_allowed)
}

impl Limits {
    fn problem(&self) -> Option<String> {
        if !(8 << 20..=1 << 40).contains(&self.transfer_memory) {
            let len = self.transfer_memory;
            return Some(format!(
                "invalid transfer memory of {len} bytes: expected 8M to 1T"
            ));
        }
        let counts = [
            ("connections", self.connections),
            ("connections_per_address", self.connections_per_address),
            ("requests", self.requests),
            ("head_len", self.head_len),
            ("xml_len", self.xml_len),
        ];
        let is_invalid = |(_, value): &(&str, usize)| !(1..=1 << 30).contains(value);
        let (name, value) = counts.into_iter().find(is_invalid)?;
        Some(format!(
            "invalid limit {name} = {value}: expected a number from 1 to 2^30"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_valid(change: impl FnOnce(&mut Config)) -> bool {
        let mut config = Config::default();
        change(&mut config);
        config.check().is_ok()
    }

    #[test]
    fn plain_http_stays_on_loopback_unless_it_is_allowed() {
        let everywhere = SocketAddr::from(([0, 0, 0, 0], 9000));
        assert!(is_valid(|_| {}));
        assert!(!is_valid(|config| config.listen = everywhere));
        assert!(is_valid(|config| {
            config.listen = everywhere;
            config.allow_http = true;
        }));
    }

    #[test]
    fn invalid_settings_are_refused() {
        assert!(is_valid(|config| config.domains = vec!["s3.test".into()]));
        assert!(!is_valid(|config| config.domains = vec!["s3..test".into()]));
        assert!(!is_valid(|config| config.root = b"buckets".to_vec()));
        assert!(!is_valid(|config| config.region = "eu west".into()));
        assert!(!is_valid(|config| config.umask = 0o1022));
        assert!(!is_valid(|config| config.limits.requests = 0));
    }

    #[test]
    fn the_limits_follow_the_machine() {
        let of = |computer| {
            let limits = Limits::of(computer);
            assert_eq!(limits.problem(), None);
            (limits.connections, limits.requests, limits.transfer_memory)
        };
        assert_eq!(of(Computer::SMALL), (8_192, 256, 256 << 20));
        assert_eq!(of(Computer::LARGE), (65_536, 2_048, 2 << 30));
    }
}
