//! The HTTP interface: the embedded pages, which hold no data and are public, and the JSON API.

mod access;
mod files;
mod lists;
mod names;
mod reply;
mod users;

use crate::connections::Principal;
use crate::server::Shared;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::response::Response;
use names::Query;
use quarry_client::Client;
use reply::{JSON, Refusal, Reply, json_response, response};
use serde_json::{Value, json};
use std::sync::Arc;

/// The only body is that of a login.
pub const BODY_LEN_MAX: usize = 1_024;

/// The files of the pages, by name.
const ASSETS: &[(&str, &[u8])] = include!("../../assets/files.in");

pub fn router(shared: Arc<Shared>) -> Router {
    Router::new().fallback(handle).with_state(shared)
}

async fn handle(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    let reply = Box::pin(route(&shared, request)).await;
    reply.unwrap_or_else(Refusal::into_response)
}

async fn route(shared: &Shared, request: Request) -> Reply {
    let (head, body) = request.into_parts();
    access::check_host(shared, &head.headers)?;
    let path = head.uri.path();
    if head.method == Method::POST && path == "/api/login" {
        return access::log_in(shared, &head.headers, body).await;
    }
    if head.method == Method::POST && path == "/api/logout" {
        return access::log_out(shared, &head.headers);
    }
    if head.method != Method::GET && head.method != Method::HEAD {
        let text = "the dashboard is read-only: use GET";
        return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, text));
    }
    let Some(endpoint) = path.strip_prefix("/api/") else {
        return asset(path);
    };
    let user = access::authenticate(shared, &head.headers)?;
    shared.observer.note_visit();
    let query = Query(head.uri.query().unwrap_or_default());
    let asked = match endpoint {
        "session" => return Ok(access::session(shared, &user)),
        "overview" => {
            return Ok(response(
                JSON,
                shared.observer.snapshot().await?.json.clone(),
            ));
        }
        "events" => {
            return Ok(json_response(
                &json!({ "events": shared.observer.events() }),
            ));
        }
        "series" => {
            let after = i64::try_from(query.number("after")?).unwrap_or(i64::MAX);
            return Ok(json_response(&lists::series(
                &shared.observer.samples(after),
            )));
        }
        "clients" => Asked::Clients,
        "schedules" => Asked::Schedules,
        "users" => Asked::Users,
        "files" => Asked::Files(query.path()?, query.bytes("after")?),
        "chunks" => Asked::Chunks(query.path()?, query.number("offset")?),
        _ => return Err(not_found()),
    };
    let reply = Box::pin(ask_leader(shared, &user, asked))
        .await
        .map_err(Refusal::from);
    if reply
        .as_ref()
        .is_err_and(|refusal| refusal.status.is_server_error())
    {
        shared.connections.close(&user);
    }
    Ok(json_response(&reply?))
}

/// A request whose reply depends on the user's permissions.
enum Asked {
    Clients,
    Schedules,
    Users,
    /// A path, and the last name of the previous page.
    Files(Vec<u8>, Option<Vec<u8>>),
    /// A path and an offset.
    Chunks(Vec<u8>, u64),
}

async fn ask_leader(
    shared: &Shared,
    user: &Principal,
    asked: Asked,
) -> quarry_common::Result<Value> {
    // Both wait only for the first poll after the start. They have the names of users and the states of disks.
    let snapshot = shared.observer.snapshot().await?;
    let accounts = shared.observer.accounts().unwrap_or_default();
    // The semaphore is never closed.
    let _turn = shared.cluster_requests.acquire().await;
    let client: Client = shared.connections.get(user).await?;
    match asked {
        Asked::Clients => Box::pin(lists::clients(&client)).await,
        Asked::Schedules => Box::pin(lists::schedules(&client)).await,
        Asked::Users => Box::pin(users::users(&client, &accounts)).await,
        Asked::Files(path, after) => {
            Box::pin(files::browse(&client, &accounts, &path, after)).await
        }
        Asked::Chunks(path, offset) => {
            Box::pin(files::chunks(&client, &snapshot, &path, offset)).await
        }
    }
}

fn not_found() -> Refusal {
    Refusal::new(StatusCode::NOT_FOUND, "there is no such page")
}

fn asset(path: &str) -> Reply {
    let wanted = match path {
        "/" => Some("index.html"),
        _ => path.strip_prefix("/assets/"),
    };
    let found = ASSETS.iter().find(|(name, _)| Some(*name) == wanted);
    let (name, bytes) = found.copied().ok_or_else(not_found)?;
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    Ok(response(content_type, bytes))
}
