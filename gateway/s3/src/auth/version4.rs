//! Verifies Signature V4 with an s3s service that hands each request back instead of executing it.

use super::Signer;
use crate::dispatch::Dispatcher;
use crate::gateway::Gateway;
use crate::object::hex;
use crate::request::or_internal_error;
use aws_lc_rs::hmac;
use http::request::Parts;
use http::{Extensions, HeaderMap, Method, Request, Uri};
use s3s::auth::{S3Auth, SecretKey};
use s3s::route::S3Route;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, HttpResponse, S3Request, S3Response, S3Result};
use std::sync::Arc;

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
        let mut builder = S3ServiceBuilder::new(Dispatcher);
        builder.set_host(gateway.domains.clone());
        builder.set_auth(Secrets(Arc::clone(gateway)));
        builder.set_route(HandBack);
        Verifier(builder.build())
    }

    /// Adds the [`Signer`] and the trailers to the extensions, and returns a decoded body that fails unless it is the
    /// signed one. The error is the response to send.
    pub async fn verify(&self, head: &mut Parts, body: Body) -> Result<Body, HttpResponse> {
        let mut request = Request::new(body);
        *request.method_mut() = head.method.clone();
        *request.uri_mut() = head.uri.clone();
        *request.headers_mut() = std::mem::take(&mut head.headers);
        let response = or_internal_error(Box::pin(self.0.call(request)).await);
        if response.extensions().get::<Signer>().is_none() {
            return Err(response);
        }
        let (verified, body) = response.into_parts();
        head.headers = verified.headers;
        head.extensions.extend(verified.extensions);
        Ok(body)
    }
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
