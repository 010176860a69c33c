//! Routes one HTTP request, and encodes its result or its exception.

use super::params::{Params, invalid};
use super::pending::PendingFiles;
use super::{Connection, changes, data_url, fsck, login, queries, transfer};
use crate::auth::{Grant, refusals};
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use crate::namenode;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use http::header::{
    CACHE_CONTROL, CONTENT_TYPE, LOCATION, ORIGIN, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode};
use prost::Message;
use quarry_common::wire::meta::CallKey;
use serde_json::{Value, json};
use std::sync::Arc;

const PREFIX: &str = "/webhdfs/v1";

pub(super) const JSON: &str = "application/json";

/// An authenticated request.
pub(super) struct Request {
    pub call: Call,
    pub path: String,
    pub params: Params,
    pub has_tls: bool,
    pub pending: Arc<PendingFiles>,
}

impl Request {
    /// Runs a call as if it had arrived over IPC.
    pub async fn rpc<R: Message + Default>(
        &self,
        method: &str,
        request: impl Message,
    ) -> Result<R> {
        let response =
            namenode::dispatch(&self.call, method, request.encode_to_vec().into()).await?;
        Ok(R::decode(&response[..])?)
    }
}

pub(super) fn json(value: &Value) -> Response {
    ([(CONTENT_TYPE, JSON)], value.to_string()).into_response()
}

fn exception(error: &RemoteError) -> Response {
    let status = match error.class {
        Class::FileNotFound => StatusCode::NOT_FOUND,
        Class::Security | Class::Sasl => StatusCode::UNAUTHORIZED,
        Class::BadParameter
        | Class::IllegalArgument
        | Class::InvalidPath
        | Class::UnsupportedOperation => StatusCode::BAD_REQUEST,
        _ => StatusCode::FORBIDDEN,
    };
    let class = error.class.java_name();
    let fields = json!({ "exception": class.rsplit(['.', '$']).next(), "javaClassName": class, "message": error.message });
    (status, json(&json!({ "RemoteException": fields }))).into_response()
}

/// URLs carry tokens, so they are never logged.
pub(super) async fn answer(connection: &Connection, request: http::Request<Body>) -> Response {
    let gateway = &connection.gateway;
    let (head, body) = request.into_parts();
    let params = Params::parse(head.uri.query().unwrap_or(""));
    let mut response = match Box::pin(login::log_in(connection, &head, &params)).await {
        Ok(login) => {
            connection.slot.establish();
            let call = Call::new(
                gateway,
                &login.session,
                connection.peer,
                CallKey(rand::random()),
            );
            let request = Request {
                call,
                path: String::new(),
                params,
                has_tls: connection.tls.is_some(),
                pending: Arc::clone(&connection.pending),
            };
            let routed = Box::pin(route(request, &head, body)).await;
            (
                login.headers,
                routed.unwrap_or_else(|error| exception(&error)),
            )
                .into_response()
        }
        Err(error) => {
            // SPNEGO always starts with a request without credentials.
            if error.class != Class::Security {
                refusals::login(gateway, connection.peer, error.to_string());
            }
            exception(&error)
        }
    };
    let wants_ticket = response.status() == StatusCode::UNAUTHORIZED && gateway.kerberos.is_some();
    let headers = [
        (CACHE_CONTROL, "no-store"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    for (name, value) in headers
        .into_iter()
        .chain(wants_ticket.then_some((WWW_AUTHENTICATE, "Negotiate")))
    {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn route(mut request: Request, head: &Parts, body: Body) -> Result<Response> {
    // A browser would add its user's ticket to a form of any site.
    if head.headers.contains_key(ORIGIN) {
        return Err(Class::AccessControl.error("requests from web pages are not allowed"));
    }
    // Hadoop's clients log in with this method.
    if head.method == Method::OPTIONS {
        return Ok(().into_response());
    }
    request.path = match head.uri.path().strip_prefix(PREFIX) {
        Some("") => "/".to_owned(),
        Some(path) => percent_encoding::percent_decode_str(path)
            .decode_utf8()
            .map_err(|_| invalid("path", path))?
            .into_owned(),
        None if head.uri.path() == "/fsck" => {
            return Ok(fsck::report(&request).await.into_response());
        }
        None => {
            return Err(
                Class::FileNotFound.error(format!("the URLs of WebHDFS start with {PREFIX}/"))
            );
        }
    };
    let op = request.params.text("op")?.to_ascii_uppercase();
    let has_data = request.params.flag("data")?;
    let wants_url = request.params.flag("noredirect")?;
    match (op.as_str(), has_data) {
        ("CREATE", false) => request.pending.announce(&request.path),
        ("CREATE", true) => {}
        _ => request.pending.wait(&request.path).await,
    }
    match (head.method.as_str(), op.as_str()) {
        ("PUT", "CREATE") | ("POST", "APPEND") | ("GET", "OPEN" | "GETFILECHECKSUM")
            if !has_data =>
        {
            if head.method == Method::GET {
                transfer::check_readable(&request).await?;
            }
            let url = data_url::new(&request, head).await?;
            Ok(if wants_url {
                json(&json!({ "Location": url }))
            } else {
                (StatusCode::TEMPORARY_REDIRECT, [(LOCATION, url)]).into_response()
            })
        }
        ("PUT", "CREATE") | ("POST", "APPEND") => {
            let body = while_granted(&request.call, body)?;
            // The task closes the file even if the client disconnects.
            let upload =
                quarry_common::task::spawn(transfer::upload(request, op == "CREATE", body));
            upload
                .await
                .map_err(|error| Class::Io.error(error.to_string()))?
        }
        ("GET", "OPEN") => {
            let (head, body) = transfer::download(&request).await?.into_parts();
            Ok(Response::from_parts(
                head,
                while_granted(&request.call, body)?,
            ))
        }
        ("GET", "GETFILECHECKSUM") => Ok(json(&transfer::checksum(&request).await?)),
        ("GET", "LISTSTATUS") => queries::list(request).await,
        ("GET", op) => queries::run(&request, op).await,
        (method, op) => changes::run(&request, method, op).await,
    }
}

/// Breaks off an upload or a download when the caller's [`Grant`] ends.
fn while_granted(call: &Call, body: Body) -> Result<Body> {
    let gateway = Arc::clone(&call.gateway);
    let directory = call.gateway.users.directory();
    let of_login = || Grant::new(&directory, call.caller.uid, call.caller.real_user());
    let grant = call.proof.grant(&directory)?.unwrap_or_else(of_login);
    Ok(Body::from_stream(body.into_data_stream().map(
        move |piece| {
            let checked = grant.check(&gateway.users.directory());
            checked.map_err(|error| axum::Error::new(error.message))?;
            piece
        },
    )))
}
