//! Tells virtual-host addressing from path-style addressing by the `Host` header.

use crate::config::Config;
use http::header::{HOST, HeaderMap};
use http::request::Parts;
use percent_encoding::percent_decode_str;
use s3s::S3Result;
use s3s::host::{S3Host, VirtualHost};
use s3s::path::{S3Path, parse_virtual_hosted_style};

/// The domains in which `BUCKET.DOMAIN` names a bucket. Requests to any other host are path style, so a gateway works
/// under every name that it has.
#[derive(Clone)]
pub(crate) struct Domains(Vec<String>);

impl Domains {
    pub fn new(configured: &[String]) -> Domains {
        let mut domains = configured.to_vec();
        domains.push("localhost".to_owned());
        Domains(domains)
    }

    /// The bucket that the `Host` header names, if any.
    pub fn hosted_bucket(&self, head: &Parts) -> Option<String> {
        self.bucket(head.headers.get(HOST)?.to_str().ok()?)
    }

    /// The bucket and key of a request, if they are valid.
    pub fn locate(&self, head: &Parts) -> Option<S3Path> {
        let path = percent_decode_str(head.uri.path()).decode_utf8().ok()?;
        parse_virtual_hosted_style(self.hosted_bucket(head).as_deref(), &path).ok()
    }

    /// If one domain is inside another, the longer one counts.
    fn bucket(&self, host: &str) -> Option<String> {
        let name = host.rsplit_once(':').map_or(host, |(name, _port)| name);
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        if self.0.contains(&name) {
            return None;
        }
        let domains = self.0.iter();
        let buckets =
            domains.filter_map(|domain| name.strip_suffix(domain.as_str())?.strip_suffix('.'));
        buckets.min_by_key(|bucket| bucket.len()).map(str::to_owned)
    }
}

/// The URL of `path` at the address under which the client has reached the gateway.
pub(crate) fn url(config: &Config, headers: &HeaderMap, path: &str) -> String {
    let is_secure = config.tls.is_some()
        || headers
            .get("x-forwarded-proto")
            .is_some_and(|scheme| scheme == "https");
    let scheme = if is_secure { "https" } else { "http" };
    match headers.get(HOST).and_then(|host| host.to_str().ok()) {
        Some(host) => format!("{scheme}://{host}{path}"),
        None => path.to_owned(),
    }
}

impl S3Host for Domains {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        Ok(match self.bucket(host) {
            Some(bucket) => VirtualHost::new(host).with_bucket(bucket),
            None => VirtualHost::new(host),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_inside_a_domain_are_buckets() {
        let domains = Domains::new(&["example.test".into(), "s3.example.test".into()]);
        for (host, bucket) in [
            ("photos.localhost:9000", Some("photos")),
            ("Photos.S3.example.test.", Some("photos")),
            ("a.b.example.test:443", Some("a.b")),
            ("s3.example.test:9000", None),
            ("localhost", None),
            ("myexample.test", None),
            ("node-1.lan:9000", None),
            ("[::1]", None),
        ] {
            assert_eq!(domains.bucket(host).as_deref(), bucket, "{host}");
        }
    }
}
