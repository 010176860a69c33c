//! Verifies Signature V2. The code in s3s leaves some subresources out of the signature.

use super::{SKEW_MAX, Signer, check_expiry, check_signature};
use crate::gateway::Gateway;
use crate::request::{Query, parse_date};
use aws_lc_rs::hmac;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::request::Parts;
use s3s::{S3Result, s3_error};
use std::collections::BTreeSet;

/// The parameters that the signature covers, besides those that start with `response-`.
const SIGNED: &[&str] = &[
    "accelerate",
    "acl",
    "analytics",
    "cors",
    "delete",
    "inventory",
    "lifecycle",
    "location",
    "logging",
    "metrics",
    "notification",
    "object-lock",
    "partNumber",
    "policy",
    "replication",
    "requestPayment",
    "restore",
    "tagging",
    "torrent",
    "uploadId",
    "uploads",
    "versionId",
    "versioning",
    "versions",
    "website",
];

/// The signature of a text.
pub(crate) fn sign(secret: &str, text: &[u8]) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
    BASE64_STANDARD.encode(hmac::sign(&key, text))
}

/// Verifies the signature in the URL or in the `Authorization` header.
pub(crate) async fn verify(gateway: &Gateway, head: &Parts, query: &Query) -> S3Result<Signer> {
    let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
    let (access_key, sent, date) = if let Some(sent) = query.get("Signature") {
        let expires = query.get("Expires").unwrap_or_default();
        let (Some(access_key), Ok(seconds)) = (query.get("AWSAccessKeyId"), expires.parse()) else {
            return Err(s3_error!(
                AccessDenied,
                "the presigned URL needs AWSAccessKeyId and a number in Expires"
            ));
        };
        check_expiry(&gateway.config, seconds)?;
        (access_key, sent, expires)
    } else {
        let fields =
            header("authorization").and_then(|text| text.strip_prefix("AWS ")?.split_once(':'));
        let Some((access_key, sent)) = fields else {
            return Err(s3_error!(
                InvalidArgument,
                "expected an Authorization header of the form AWS ACCESS_KEY:SIGNATURE"
            ));
        };
        check_date(header("x-amz-date").or(header("date")))?;
        let date = header("date").filter(|_| header("x-amz-date").is_none());
        (access_key, sent, date.unwrap_or_default())
    };
    let secret = gateway.keys.find(access_key).await?.secret.0;
    let path = match gateway.domains.hosted_bucket(head) {
        Some(bucket) => format!("/{bucket}{}", head.uri.path()),
        None => head.uri.path().to_owned(),
    };
    let check =
        |path: &str| check_signature(sent, &sign(&secret, &signed_text(head, query, date, path)));
    // boto3 signs the path of a bucket with a final slash that it does not send.
    if path.rfind('/') != Some(0) || check(&format!("{path}/")).is_err() {
        check(&path)?;
    }
    Ok(Signer(access_key.to_owned()))
}

fn check_date(text: Option<&str>) -> S3Result<()> {
    let Some(date) = text
        .and_then(parse_date)
        .filter(|date| date.as_second() >= 0)
    else {
        return Err(s3_error!(
            AccessDenied,
            "the request needs a valid Date or x-amz-date header"
        ));
    };
    if date.duration_since(jiff::Timestamp::now()).unsigned_abs() <= SKEW_MAX {
        Ok(())
    } else {
        Err(s3_error!(
            RequestTimeTooSkewed,
            "the request's time is too far from the gateway's: check the clocks"
        ))
    }
}

fn signed_text(head: &Parts, query: &Query, date: &str, path: &str) -> Vec<u8> {
    let values = |name: &str| {
        let all = head.headers.get_all(name).iter();
        Vec::from_iter(all.map(|value| value.as_bytes().trim_ascii())).join(&b',')
    };
    let mut lines = vec![
        head.method.as_str().into(),
        values("content-md5"),
        values("content-type"),
        date.into(),
    ];
    let names = head.headers.keys().map(|name| name.as_str());
    for name in BTreeSet::from_iter(names.filter(|name| name.starts_with("x-amz-"))) {
        lines.push([name.as_bytes(), b":", &values(name)].concat());
    }
    let is_signed = |name: &str| SIGNED.contains(&name) || name.starts_with("response-");
    let mut parameters = Vec::from_iter(query.0.iter().filter(|(name, _)| is_signed(name)));
    parameters.sort();
    let mut resource = path.to_owned();
    for (index, (name, value)) in parameters.into_iter().enumerate() {
        let equals = if value.is_empty() { "" } else { "=" };
        resource.extend([if index == 0 { "?" } else { "&" }, name, equals, value]);
    }
    lines.push(resource.into());
    lines.join(&b'\n')
}
