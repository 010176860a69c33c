//! Responses, errors and the headers that every response carries.

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use quarry_common::{Code, Error, Kind};
use serde_json::{Value, json};

/// Pages load nothing but their own files, and cannot turn a string into markup or code.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

pub const JSON: &str = "application/json";

pub type Reply<T = Response> = Result<T, Refusal>;

/// A request that was not served.
#[derive(Debug)]
pub struct Refusal {
    pub status: StatusCode,
    text: String,
}

impl Refusal {
    pub fn new(status: StatusCode, text: impl Into<String>) -> Refusal {
        let text = text.into();
        Refusal { status, text }
    }

    pub fn invalid(text: impl Into<String>) -> Refusal {
        Refusal::new(StatusCode::BAD_REQUEST, text)
    }

    pub fn log_in(cause: &str) -> Refusal {
        let text = format!("{cause}: run 'quarry dashboard' for a new link");
        Refusal::new(StatusCode::UNAUTHORIZED, text)
    }

    pub fn into_response(self) -> Response {
        let mut response = json_response(&json!({ "error": self.text }));
        *response.status_mut() = self.status;
        response
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        let status = match error.code {
            Code::WrongRole => StatusCode::UNAUTHORIZED,
            Code::AccessDenied | Code::NotPermitted => StatusCode::FORBIDDEN,
            Code::NotFound | Code::Stale => StatusCode::NOT_FOUND,
            Code::Io | Code::NotSupported => StatusCode::SERVICE_UNAVAILABLE,
            code if matches!(code.kind(), Kind::Posix(_)) => StatusCode::BAD_REQUEST,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Refusal::new(status, error.text)
    }
}

/// The error for a reply of the leader that does not match the request.
pub fn unexpected() -> Error {
    Error::malformed("unexpected reply from the leader")
}

pub fn json_response(value: &Value) -> Response {
    response(JSON, value.to_string())
}

pub fn response(content_type: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    for (name, value) in [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    let same_origin = HeaderValue::from_static("same-origin");
    response
        .headers_mut()
        .insert("cross-origin-resource-policy", same_origin);
    response
}
