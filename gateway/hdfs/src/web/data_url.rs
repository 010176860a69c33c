//! The URL to which a read or a write is redirected.
//!
//! Clients do not log in again there, and proxies hand it to their users. So it carries no Kerberos login, but a signed
//! [`Grant`] to read or to write one path as one user.

use super::params::Params;
use super::request::Request;
use super::scheme;
use crate::auth::{Grant, Proof, Signer};
use crate::error::{Class, Result};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::HOST;
use http::request::Parts;
use http::uri::Authority;
use quarry_common::time::Nanos;

/// The query parameter that carries the signed grant. Its value is `UID.REAL_UID.ISSUED_AT.MAC`.
pub(super) const PARAMETER: &str = "grant";

/// As for a block token. fsspec sends all parts of an upload to one URL.
const LIFETIME_SECONDS: u64 = 10 * 3_600;

/// The message of the MAC. Nothing else that the gateway signs starts like it.
fn signed_part(fields: &str, head: &Parts, params: &Params) -> Vec<u8> {
    let op = params.get("op").unwrap_or("").to_ascii_uppercase();
    // Some clients turn the URL of CREATE into one for APPEND, and some encode the path again.
    let access = match (head.method.as_str(), op.as_str()) {
        ("GET", "OPEN" | "GETFILECHECKSUM") => "read",
        ("PUT", "CREATE") | ("POST", "APPEND") => "write",
        _ => "none",
    };
    let mut message = format!("data url {fields} {access} ").into_bytes();
    message.extend(percent_encoding::percent_decode_str(head.uri.path()));
    message
}

/// Returns the URL of the second step, at this gateway. A token or a name in the first URL stays in it.
pub(super) async fn new(request: &Request, head: &Parts) -> Result<String> {
    let host = head.headers.get(HOST).map(|host| host.as_bytes());
    let host = Authority::try_from(host.unwrap_or_default())
        .map_err(|_| Class::BadParameter.error("the request needs a valid Host header"))?;
    let scheme = scheme(request.has_tls);
    let path = head.uri.path();
    let query = head.uri.query().unwrap_or("");
    if !matches!(request.call.proof, Proof::Ticket) {
        return Ok(format!("{scheme}://{host}{path}?{query}&data=true"));
    }
    let grant = Grant::issue(&request.call).await?;
    let real_user = grant.real_user.map_or(String::new(), |uid| uid.to_string());
    let fields = format!("{}.{real_user}.{}", grant.uid, grant.issued_at);
    let message = signed_part(&fields, head, &request.params);
    let mac = URL_SAFE_NO_PAD.encode(request.call.gateway.signer.sign(&message));
    let kept = |pair: &&str| Params::parse(pair).get("doas").is_none();
    let query = query.split('&').filter(kept).collect::<Vec<_>>().join("&");
    Ok(format!(
        "{scheme}://{host}{path}?{query}&data=true&{PARAMETER}={fields}.{mac}"
    ))
}

/// Returns the grant, its text and its MAC, or `None` if the parameter is malformed.
fn parse(value: &str) -> Option<(Grant, &str, Vec<u8>)> {
    let (fields, mac) = value.rsplit_once('.')?;
    let mut numbers = fields.splitn(3, '.');
    let grant = Grant {
        uid: numbers.next()?.parse().ok()?,
        real_user: match numbers.next()? {
            "" => None,
            uid => Some(uid.parse().ok()?),
        },
        issued_at: numbers.next()?.parse().ok()?,
    };
    Some((grant, fields, URL_SAFE_NO_PAD.decode(mac).ok()?))
}

/// Returns the grant in a URL, if it was signed for this request and has not expired.
pub(super) async fn grant(signer: &Signer, head: &Parts, params: &Params) -> Result<Grant> {
    if let Some((grant, fields, mac)) = params.get(PARAMETER).and_then(parse)
        && Nanos::now().seconds() < grant.issued_at.unsigned_abs() / 1_000 + LIFETIME_SECONDS
        && signer
            .verify(&signed_part(fields, head, params), &mac)
            .await
    {
        return Ok(grant);
    }
    Err(Class::InvalidToken
        .error("the data URL has expired, or is for another path or operation: request a new one"))
}
