//! Verifies Signature V4 with an s3s service that hands each request back instead of executing it.

use super::Signer;
use super::screen::take_restored;
use crate::dispatch::Dispatcher;
use crate::gateway::Gateway;
use crate::object::hex;
use crate::request::{Query, or_internal_error};
use aws_lc_rs::hmac;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, HeaderValue};
use http::request::Parts;
use http::{Extensions, HeaderMap, Method, Request, Uri};
use s3s::auth::{S3Auth, SecretKey};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::route::S3Route;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::stream::ByteStream;
use s3s::{Body, HttpResponse, S3Request, S3Response, S3Result, s3_error};
use std::sync::Arc;

/// The SHA-256 of an empty body.
const EMPTY_HASH: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// Gives s3s the secrets of access keys.
pub(crate) struct Secrets(pub Arc<Gateway>);

#[async_trait::async_trait]
impl S3Auth for Secrets {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        Ok(SecretKey::from(
            self.0.keys.find(access_key).await?.secret.0,
        ))
    }
}

struct HandBack;

#[async_trait::async_trait]
impl S3Route for HandBack {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        true
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let mut response = S3Response::with_headers(request.input, request.headers);
        if let Some(credentials) = request.credentials {
            response.extensions.insert(Signer(credentials.access_key));
        }
        if let Some(trailers) = request.trailing_headers {
            response.extensions.insert(trailers);
        }
        Ok(response)
    }
}

/// Verifies signatures.
pub(crate) struct Verifier(S3Service);

impl Verifier {
    pub fn new(gateway: &Arc<Gateway>) -> Verifier {
        let mut config = S3Config::default();
        // The bodies of all signed uploads pass through `HandBack`.
        config.custom_route_max_body_size = None;
        // `screen` applies the gateway's own limit, which can be longer than the week that s3s allows.
        config.presigned_url_max_expires_secs = u32::MAX;
        let mut builder = S3ServiceBuilder::new(Dispatcher);
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        builder.set_host(gateway.domains.clone());
        builder.set_auth(Secrets(Arc::clone(gateway)));
        builder.set_route(HandBack);
        Verifier(builder.build())
    }

    /// Adds the [`Signer`] and the trailers to the extensions, and returns a decoded body that fails unless it is the
    /// signed one. The error is the response to send.
    pub async fn verify(
        &self,
        head: &mut Parts,
        query: &Query,
        body: Body,
    ) -> Result<Body, HttpResponse> {
        let restored = take_restored(&mut head.headers, query);
        sort_signed_headers(&mut head.headers);
        // With this hash alone, s3s does not require a length.
        let lacks_length = body.remaining_length().exact().is_none()
            && !head.headers.contains_key(CONTENT_LENGTH)
            && head
                .headers
                .get("x-amz-content-sha256")
                .is_some_and(|hash| hash == EMPTY_HASH);
        let mut request = Request::new(body);
        *request.method_mut() = head.method.clone();
        *request.uri_mut() = head.uri.clone();
        *request.headers_mut() = std::mem::take(&mut head.headers);
        let response = or_internal_error(Box::pin(self.0.call(request)).await);
        if response.extensions().get::<Signer>().is_none() {
            return Err(refusal(response));
        }
        if lacks_length {
            let error = s3_error!(MissingContentLength, "missing header: content-length");
            return Err(or_internal_error(error.to_http_response()));
        }
        let (verified, body) = response.into_parts();
        head.headers = verified.headers;
        head.headers.extend(restored);
        head.extensions.extend(verified.extensions);
        Ok(body)
    }
}

/// Sorts the names in `SignedHeaders`. A signature covers them in sorted order, and s3s takes them as they are listed.
fn sort_signed_headers(headers: &mut HeaderMap) {
    let sorted = |value: &HeaderValue| {
        let (start, rest) = value.to_str().ok()?.split_once("SignedHeaders=")?;
        let (names, end) = rest.split_once(',')?;
        if names.split(';').is_sorted() {
            return None;
        }
        let mut names = Vec::from_iter(names.split(';'));
        names.sort_unstable();
        HeaderValue::try_from(format!("{start}SignedHeaders={},{end}", names.join(";"))).ok()
    };
    if let Some(value) = headers.get_mut(AUTHORIZATION)
        && let Some(sorted) = sorted(value)
    {
        *value = sorted;
    }
}

/// Translates a refusal by s3s. The gateway's code for a presigned URL that s3s cannot parse is `InvalidRequest`.
fn refusal(response: HttpResponse) -> HttpResponse {
    let document = response.body().bytes().unwrap_or_default();
    if memchr::memmem::find(&document, b"<Code>AuthorizationQueryParametersError<").is_none() {
        return response;
    }
    let error = s3_error!(
        InvalidRequest,
        "the presigned URL has a malformed or repeated X-Amz-* parameter"
    );
    or_internal_error(error.to_http_response())
}

/// The signature of a form's policy. `scope` is `DAY/REGION/s3/aws4_request`.
pub(crate) fn form_signature(secret: &str, scope: &str, policy: &str) -> String {
    let sign = |key: Vec<u8>, text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes())
            .as_ref()
            .to_vec()
    };
    hex(&scope
        .split('/')
        .chain([policy])
        .fold(format!("AWS4{secret}").into_bytes(), sign))
}
