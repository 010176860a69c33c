//! Authenticates an HTTP request: by a data URL, a delegation token, SPNEGO, the cookie of an earlier SPNEGO login, or a name.

use super::params::Params;
use super::{Connection, data_url};
use crate::auth::{Grant, Proof, Session, policy};
use crate::error::{Class, Result};
use crate::gateway::Gateway;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use http::HeaderMap;
use http::header::{self, AUTHORIZATION, SET_COOKIE, WWW_AUTHENTICATE};
use http::request::Parts;
use quarry_common::time::Nanos;

const COOKIE: &str = "hadoop.auth";

/// As in Hadoop.
const COOKIE_LIFETIME_MILLIS: i64 = 10 * 3_600_000;

/// An authenticated user.
pub(super) struct Login {
    pub session: Session,
    /// For the response.
    pub headers: HeaderMap,
}

/// Hadoop's clients parse these fields. Nothing else that the gateway signs starts with `u=`.
fn new_cookie(gateway: &Gateway, session: &Session) -> String {
    let grant = Grant::new(&gateway.users.directory(), session.caller.uid, None);
    let user = &session.user;
    let expiry = grant.issued_at + COOKIE_LIFETIME_MILLIS;
    let fields = format!("u={user}&p={user}&t=kerberos&e={expiry}");
    format!(
        "{fields}&s={}",
        URL_SAFE_NO_PAD.encode(gateway.signer.sign(fields.as_bytes()))
    )
}

/// Returns `None` for a cookie that is malformed, expired or revoked, so that the client logs in again.
async fn cookie_user<'a>(gateway: &Gateway, cookie: &'a str) -> Option<&'a str> {
    let (fields, mac) = cookie.rsplit_once("&s=")?;
    let (user, _) = fields.strip_prefix("u=")?.split_once('&')?;
    let expiry: i64 = fields.rsplit_once("&e=")?.1.parse().ok()?;
    let directory = gateway.users.directory();
    let grant = Grant {
        uid: directory.user(user)?.uid,
        real_user: None,
        issued_at: expiry.checked_sub(COOKIE_LIFETIME_MILLIS)?,
    };
    let is_valid = Nanos::now().seconds().cast_signed() < expiry / 1_000
        && grant.check(&directory).is_ok()
        && gateway
            .signer
            .verify(fields.as_bytes(), &URL_SAFE_NO_PAD.decode(mac).ok()?)
            .await;
    is_valid.then_some(user)
}

fn sent_cookie(headers: &HeaderMap) -> Option<&str> {
    let mut cookies = headers.get(header::COOKIE)?.to_str().ok()?.split(';');
    let value = cookies.find_map(|cookie| cookie.trim().strip_prefix(COOKIE)?.strip_prefix('='))?;
    Some(value.trim_matches('"'))
}

fn sent_ticket(headers: &HeaderMap) -> Option<Vec<u8>> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme
        .eq_ignore_ascii_case("Negotiate")
        .then(|| STANDARD.decode(token.trim()).unwrap_or_default())
}

pub(super) async fn log_in(
    connection: &Connection,
    head: &Parts,
    params: &Params,
) -> Result<Login> {
    let gateway = &connection.gateway;
    let peer = connection.peer.ip();
    let sent = &head.headers;
    let mut headers = HeaderMap::new();
    let session = if params.get(data_url::PARAMETER).is_some() {
        let grant = data_url::grant(&gateway.signer, head, params).await?;
        Session::new(gateway, Proof::DataUrl(grant), "").await?
    } else if params.get("delegation").is_some() {
        Session::by_bearer(gateway, &params.token("delegation")?).await?
    } else if gateway.kerberos.is_some()
        && let Some(sent) = sent_cookie(sent)
        && let Some(user) = cookie_user(gateway, sent).await
    {
        Session::new(gateway, Proof::Ticket, user).await?
    } else if let (Some(acceptor), Some(token)) = (&gateway.kerberos, sent_ticket(sent)) {
        let ticket = acceptor.accept(token).await?;
        let session = Session::new(gateway, Proof::Ticket, &ticket.user).await?;
        let value = new_cookie(gateway, &session);
        let secure = if connection.tls.is_some() { "; Secure" } else { "" };
        let values = [
            (
                SET_COOKIE,
                format!("{COOKIE}=\"{value}\"; Path=/; HttpOnly{secure}"),
            ),
            (
                WWW_AUTHENTICATE,
                format!("Negotiate {}", STANDARD.encode(&ticket.reply)),
            ),
        ];
        headers.extend(
            values
                .into_iter()
                .filter_map(|(name, text)| Some((name, text.try_into().ok()?))),
        );
        session
    } else if let Some(name) = params.get("user.name").or(params.get("ugi"))
        && policy::simple_for(&gateway.config, peer).is_ok()
    {
        Session::new(gateway, Proof::Name(peer), policy::check_name(name)?).await?
    } else {
        let text = "Authentication required: send a Kerberos ticket, a delegation token, or user.name where --simple allows that";
        return Err(Class::Security.error(text));
    };
    let name = policy::check_name(params.get("doas").unwrap_or(""))?;
    let session = session.act_as(gateway, name, peer).await?;
    if matches!(session.proof, Proof::DelegationToken(_) | Proof::DataUrl(_))
        && !name.is_empty()
        && name != &*session.user
    {
        return Err(
            Class::Authorization.error("a delegation token or a data URL does not allow doas")
        );
    }
    Ok(Login { session, headers })
}
