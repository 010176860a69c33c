//! Takes a request from HTTP to its operation.
//!
//! The signature is verified first and then removed, so that the request can be normalized before s3s parses it.

pub(crate) mod cors;
mod document;
mod form;
mod headers;
mod health;
mod query;
mod slashes;

pub(crate) use document::Document;
pub(crate) use form::FileLength;
pub(crate) use headers::{ContentHeaders, parse_date};
pub(crate) use query::Query;

use crate::access::{Admission, AsGuest};
use crate::auth::{self, Secrets, Signer, Signing, Verifier, version2};
use crate::dispatch::Dispatcher;
use crate::error::printable;
use crate::gateway::Gateway;
use crate::xml;
use cors::CrossOrigin;
use http::header::{AUTHORIZATION, HeaderName, IF_MATCH, IF_NONE_MATCH};
use http::request::Parts;
use http::{Method, Request, StatusCode};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, HttpResponse, S3Result, s3_error};
use std::sync::Arc;

/// The subresources that a GET ignores like any unknown parameter, although s3s has operations for them.
const IGNORED_SUBRESOURCES: [&str; 3] = ["abac", "annotation", "metadataConfiguration"];

/// Answers the requests of all connections.
pub(crate) struct Pipeline {
    gateway: Arc<Gateway>,
    verifier: Verifier,
    operations: S3Service,
}

impl Pipeline {
    pub fn new(gateway: &Arc<Gateway>) -> Pipeline {
        let mut config = S3Config::default();
        config.xml_max_body_size = gateway.config.limits.xml_len;
        // `Upload` finds the length of a body, and limits it.
        config.put_object_max_size = None;
        config.normalize_content_length = false;
        // `x-id` must not select the operation: the gateway's own steps go by the subresource and the headers.
        config.operation_id_routing = false;
        let mut builder = S3ServiceBuilder::new(Dispatcher);
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        builder.set_host(gateway.domains.clone());
        // s3s skips the access check of a service without this.
        builder.set_auth(Secrets(Arc::clone(gateway)));
        builder.set_access(Admission(Arc::clone(gateway)));
        Pipeline {
            gateway: Arc::clone(gateway),
            verifier: Verifier::new(gateway),
            operations: builder.build(),
        }
    }

    pub async fn answer(&self, request: Request<Body>) -> HttpResponse {
        let (head, body) = request.into_parts();
        let cross_origin = CrossOrigin::of(&self.gateway, &head).await;
        let is_exclusive = is_exclusive_write(&head);
        let answered = match head.method {
            Method::OPTIONS => cross_origin.preflight(),
            Method::POST if form::is_form(&head.headers) => {
                Box::pin(form::upload(self, head, body)).await
            }
            _ => self.authenticate(head, body).await,
        };
        let encoded = answered.or_else(|error| printable(error).to_http_response());
        let mut response = or_internal_error(encoded);
        if is_exclusive && response.status() == StatusCode::PRECONDITION_FAILED {
            *response.body_mut() = key_exists().into_body();
        }
        xml::preserve_returns(&mut response);
        cross_origin.annotate(response.headers_mut());
        response
    }

    async fn authenticate(&self, mut head: Parts, mut body: Body) -> S3Result<HttpResponse> {
        let query = Query::of(&head.uri);
        let config = &self.gateway.config;
        match auth::screen(&mut head.headers, &query, config.presigned_life_max)? {
            Signing::Anonymous => {
                if let Some(probe) = health::Probe::of(&self.gateway, &head) {
                    return probe.answer(&self.gateway).await;
                }
            }
            Signing::Version2 => {
                let signer = Box::pin(version2::verify(&self.gateway, &head, &query)).await?;
                head.extensions.insert(signer);
            }
            Signing::Version4 => match self.verifier.verify(&mut head, &query, body).await {
                Ok(verified) => body = verified,
                Err(refusal) => return Ok(refusal),
            },
            Signing::InvalidRegion => return Ok(wrong_region(&config.region)),
        }
        head.headers.remove(AUTHORIZATION);
        query::remove_parameters(&mut head.uri, |name| {
            matches!(name, "Signature" | "X-Amz-Signature")
                || name.starts_with("response-")
                || (head.method == Method::GET && IGNORED_SUBRESOURCES.contains(&name))
        });
        let overrides = headers::overrides(&head, &query)?;
        let mut response = self.execute(head, body).await?;
        if response.status().is_success() {
            response.headers_mut().extend(overrides);
        }
        Ok(response)
    }

    /// Executes a request whose signature has been replaced with its [`Signer`].
    async fn execute(&self, mut head: Parts, body: Body) -> S3Result<HttpResponse> {
        headers::normalize(&mut head);
        auth::check_metadata(&head.headers)?;
        slashes::remove(&self.gateway.domains, &mut head)?;
        if document::is_possible(&self.gateway.domains, &head) {
            return Box::pin(document::execute(self, head, body)).await;
        }
        let is_signed_read = head.method.is_safe() && head.extensions.get::<Signer>().is_some();
        let again = is_signed_read.then(|| head.clone());
        let response = self.call(head, body).await;
        // A user may read whatever is public.
        if let Some(mut head) = again.filter(|_| response.status() == StatusCode::FORBIDDEN) {
            head.extensions.insert(AsGuest);
            let public = self.call(head, Body::empty()).await;
            if public.status() != StatusCode::FORBIDDEN {
                return Ok(public);
            }
        }
        Ok(response)
    }

    async fn call(&self, head: Parts, body: Body) -> HttpResponse {
        let called = Box::pin(self.operations.call(Request::from_parts(head, body))).await;
        // s3s fails only if it cannot encode an error of its own, which quotes an invalid parameter.
        let mut response = or_internal_error(called.or_else(|_| {
            s3_error!(InvalidArgument, "a parameter contains a control character")
                .to_http_response()
        }));
        xml::insert_reply(&mut response);
        response
    }
}

/// Whether a request writes an object, and `If-None-Match` is its only condition.
fn is_exclusive_write(head: &Parts) -> bool {
    let is_other =
        |name: &HeaderName| name == IF_MATCH || name.as_str().starts_with("x-amz-copy-source-if-");
    !head.method.is_safe()
        && head.headers.contains_key(IF_NONE_MATCH)
        && !head.headers.keys().any(is_other)
}

/// The refusal of an exclusive write. Clients recognize it by `Condition`, which the errors of s3s cannot carry.
fn key_exists() -> HttpResponse {
    let fields = [
        ("Code", "PreconditionFailed"),
        ("Message", "an object with this key already exists"),
        ("Condition", "If-None-Match"),
    ];
    xml::response(StatusCode::PRECONDITION_FAILED, "Error", &fields)
}

/// Makes a client sign again for `region`.
fn wrong_region(region: &str) -> HttpResponse {
    let text =
        format!("a region consists of lower-case letters, digits and hyphens: sign for '{region}'");
    let fields = [
        ("Code", "AuthorizationHeaderMalformed"),
        ("Message", &text),
        ("Region", region),
    ];
    let mut response = xml::response(StatusCode::BAD_REQUEST, "Error", &fields);
    if let Ok(value) = region.parse() {
        response.headers_mut().insert("x-amz-bucket-region", value);
    }
    response
}

/// Supplies a response if s3s cannot even encode an error.
pub(crate) fn or_internal_error<E>(encoded: Result<HttpResponse, E>) -> HttpResponse {
    encoded.unwrap_or_else(|_| {
        xml::response(
            StatusCode::INTERNAL_SERVER_ERROR,
            "Error",
            &[("Code", "InternalError")],
        )
    })
}
