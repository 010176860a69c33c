//! Decides who a request comes from, and logs users in and out.

use super::BODY_LEN_MAX;
use super::reply::{JSON, Refusal, Reply, json_response};
use crate::connections::Principal;
use crate::logins::SESSION_LIFE;
use crate::server::{Gate, LoginGate, Shared};
use crate::tls::random_token;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use quarry_common::Error;
use quarry_common::identity::Role;
use quarry_common::sync::lock;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::time::Instant;

/// Without a login, refuses a request for another host name: any web site can point its own name at 127.0.0.1.
pub fn check_host(shared: &Shared, headers: &HeaderMap) -> Reply<()> {
    let host = headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    if matches!(shared.gate, Gate::Login(_)) || host.is_some_and(is_loopback) {
        return Ok(());
    }
    let text =
        "this dashboard has no login, so it answers only to 'localhost' and loopback addresses";
    Err(Refusal::new(StatusCode::FORBIDDEN, text))
}

fn is_loopback(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => host.split(':').next(),
    };
    let name = name.unwrap_or_default();
    name.eq_ignore_ascii_case("localhost")
        || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Browsers share cookies between the ports of a host, so the name tells the dashboards apart.
fn cookie_name(shared: &Shared, gate: &LoginGate) -> String {
    format!("__Host-quarry-{}-{}", shared.cluster, gate.server)
}

fn session_token<'a>(shared: &Shared, gate: &LoginGate, headers: &'a HeaderMap) -> Option<&'a str> {
    let prefix = format!("{}=", cookie_name(shared, gate));
    let lines = headers.get_all(header::COOKIE).iter();
    // The cookies of other applications need not be ASCII.
    let cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let mut cookies = cookies.filter_map(|cookie| std::str::from_utf8(cookie).ok());
    cookies.find_map(|cookie| cookie.trim().strip_prefix(prefix.as_str()))
}

/// The user of a request.
pub fn authenticate(shared: &Shared, headers: &HeaderMap) -> Reply<Principal> {
    let user = match &shared.gate {
        Gate::Loopback(user) => user.clone(),
        Gate::Login(gate) => {
            let token = session_token(shared, gate, headers);
            let token = token.ok_or_else(|| Refusal::log_in("you are not logged in"))?;
            let user = lock(&gate.logins).user_of(token, Instant::now());
            user.ok_or_else(|| Refusal::log_in("your session has ended"))?
        }
    };
    check_not_revoked(shared, &user)?;
    Ok(user)
}

/// Guards the replies from memory. The leader checks the others itself, without the delay of a poll.
fn check_not_revoked(shared: &Shared, user: &Principal) -> Reply<()> {
    let accounts = shared.observer.accounts();
    let until = accounts.and_then(|accounts| accounts.revocations.get(Role::User, &user.name));
    if until.is_some_and(|until| user.issued <= until) {
        Err(Refusal::log_in(
            "the certificate with which you logged in was revoked",
        ))
    } else {
        Ok(())
    }
}

/// The reply to `api/session`.
pub fn session(shared: &Shared, user: &Principal) -> Response {
    let accounts = shared.observer.accounts();
    let account = accounts
        .as_ref()
        .and_then(|accounts| accounts.user(&user.name));
    let served_by = match &shared.gate {
        Gate::Login(gate) => Some(gate.server),
        Gate::Loopback(_) => None,
    };
    json_response(&json!({
        "user": user.name,
        "admin": account.map_or(user.was_admin, |account| account.admin),
        "login": served_by.is_some(),
        "cluster": shared.cluster.to_string(),
        "served_by": served_by,
        "version": env!("CARGO_PKG_VERSION"),
    }))
}

/// Admits a POST. Another site's page cannot send this content type without a permission that is never given.
fn admit_post<'a>(shared: &'a Shared, headers: &HeaderMap) -> Reply<&'a LoginGate> {
    let content_type = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|value| value.split(';').next());
    if !media_type.is_some_and(|media_type| media_type.trim().eq_ignore_ascii_case(JSON)) {
        let text = format!("expected the header 'Content-Type: {JSON}'");
        return Err(Refusal::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
    }
    match &shared.gate {
        Gate::Login(gate) => Ok(gate.as_ref()),
        Gate::Loopback(_) => Err(Refusal::invalid("this dashboard has no login")),
    }
}

fn with_cookie(mut response: Response, name: &str, value: &str, seconds: u64) -> Reply {
    let cookie =
        format!("{name}={value}; Path=/; Max-Age={seconds}; Secure; HttpOnly; SameSite=Strict");
    let cookie = HeaderValue::from_str(&cookie).map_err(|_| Error::bug("invalid cookie"))?;
    response.headers_mut().insert(header::SET_COOKIE, cookie);
    Ok(response)
}

/// Exchanges the token of a link for a session cookie.
pub async fn log_in(shared: &Shared, headers: &HeaderMap, body: Body) -> Reply {
    let gate = admit_post(shared, headers)?;
    let bytes = axum::body::to_bytes(body, BODY_LEN_MAX)
        .await
        .unwrap_or_default();
    let body: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    let link = body["token"].as_str().map(str::trim);
    let link =
        link.ok_or_else(|| Refusal::invalid(r#"expected a body such as {"token":"TOKEN"}"#))?;
    let token = random_token()?;
    let user = lock(&gate.logins).log_in(link, token.clone(), Instant::now());
    let user = user.ok_or_else(|| Refusal::log_in("this link has expired or was already used"))?;
    check_not_revoked(shared, &user)?;
    tracing::info!(user = %user.name, "logged in to the dashboard");
    let name = cookie_name(shared, gate);
    with_cookie(
        session(shared, &user),
        &name,
        &token,
        SESSION_LIFE.as_secs(),
    )
}

/// Ends the session, if there is one.
pub fn log_out(shared: &Shared, headers: &HeaderMap) -> Reply {
    let gate = admit_post(shared, headers)?;
    if let Some(token) = session_token(shared, gate, headers) {
        lock(&gate.logins).log_out(token);
    }
    with_cookie(json_response(&json!({})), &cookie_name(shared, gate), "", 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_no_web_site_controls_count_as_loopback() {
        for host in ["localhost", "LOCALHOST:80", "127.0.0.1:7480", "[::1]:7480"] {
            assert!(is_loopback(host), "{host}");
        }
        for host in [
            "",
            "example.org",
            "localhost.example.org:7480",
            "127.0.0.1.example.org",
            "[::2]",
        ] {
            assert!(!is_loopback(host), "{host}");
        }
    }
}
