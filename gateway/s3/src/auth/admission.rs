//! The two hooks of s3s: the look-up of a secret, and the check of a request whose signature is valid.

use super::query::Query;
use crate::context::Context;
use crate::dispatch::OPERATIONS;
use crate::error::not_implemented;
use crate::exchange::Exchange;
use crate::gateway::Gateway;
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Result, s3_error};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// The changes as which s3s treats a request if it does not know the subresource.
const FALLBACK_CHANGES: [&str; 5] = [
    "CopyObject",
    "CreateBucket",
    "DeleteBucket",
    "DeleteObject",
    "PutObject",
];

/// The operations whose bodies are streamed. s3s holds those of all others in memory.
const UPLOADS: [&str; 2] = ["PutObject", "UploadPart"];

/// Gives s3s the secrets of access keys.
pub(crate) struct Secrets(pub Arc<Gateway>);

#[async_trait::async_trait]
impl S3Auth for Secrets {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        let (_, secret) = self.0.keys.find(access_key).await?;
        Ok(SecretKey::from(secret.0))
    }
}

/// Gives an authenticated request its turn and its [`Context`], before any of its body is read.
pub(crate) struct Admission {
    gateway: Arc<Gateway>,
    turns: Arc<Semaphore>,
}

impl Admission {
    pub fn new(gateway: Arc<Gateway>) -> Admission {
        let turns = Arc::new(Semaphore::new(gateway.config.limits.requests));
        Admission { gateway, turns }
    }

    /// A request whose client has left does not start: it could undo what the client has done since.
    async fn wait_for_turn(&self, exchange: &Exchange) -> S3Result<OwnedSemaphorePermit> {
        let turn = Arc::clone(&self.turns).acquire_owned();
        let turn = timeout(self.gateway.config.limits.queue_timeout, turn);
        let disconnected = &exchange.peer.disconnected;
        match disconnected.run_until_cancelled(turn).await {
            Some(Ok(Ok(permit))) if !disconnected.is_cancelled() => Ok(permit),
            _ => Err(s3_error!(
                SlowDown,
                "the gateway is busy with other requests: try again"
            )),
        }
    }
}

#[async_trait::async_trait]
impl S3Access for Admission {
    async fn check(&self, request: &mut S3AccessContext<'_>) -> S3Result<()> {
        let exchange = request.extensions_mut().get::<Arc<Exchange>>().cloned();
        let access_key = request
            .credentials()
            .map(|credentials| credentials.access_key.clone());
        let (Some(exchange), Some(access_key)) = (exchange, access_key) else {
            return Err(s3_error!(AccessDenied, "the request is not signed"));
        };
        exchange.peer.slot.establish();
        let operation = implemented(request.s3_op().name(), &Query::of(request.uri()))?;
        exchange.operation.set(operation).ok();
        if !UPLOADS.contains(&operation) {
            check_body_len(request.headers(), self.gateway.config.limits.xml_len)?;
        }
        let permit = self.wait_for_turn(&exchange).await?;
        exchange.permit.set(permit).ok();
        let (user, _) = self.gateway.keys.find(&access_key).await?;
        let context = Context::new(Arc::clone(&self.gateway), user);
        request.extensions_mut().insert(context);
        Ok(())
    }
}

/// Returns the name of an operation that the gateway implements.
///
/// A subresource that s3s does not know must not be ignored: `PUT /b/k?encryption` would overwrite the object.
fn implemented(name: &str, query: &Query) -> S3Result<&'static str> {
    let Some(operation) = OPERATIONS.iter().copied().find(|known| *known == name) else {
        return Err(not_implemented(name));
    };
    if FALLBACK_CHANGES.contains(&operation) {
        for (name, value) in &query.0 {
            if name == "uploadId" || name == "partNumber" {
                return Err(s3_error!(
                    InvalidArgument,
                    "a part needs both partNumber and uploadId"
                ));
            }
            if value.is_empty() && !name.to_ascii_lowercase().starts_with("x-") {
                let name = name.escape_debug();
                return Err(not_implemented(&format!("the subresource '{name}'")));
            }
        }
    }
    Ok(operation)
}

fn check_body_len(headers: &HeaderMap, len_max: usize) -> S3Result<()> {
    let len = headers.get(CONTENT_LENGTH);
    let len = len.and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    match len {
        Some(len) if len > len_max as u64 => Err(s3_error!(
            MaxMessageLengthExceeded,
            "the body of this request is limited to {len_max} bytes"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use s3s::S3ErrorCode;

    fn refusal(operation: &str, query: &str) -> Option<S3ErrorCode> {
        let uri: http::Uri = format!("/bucket/key?{query}").parse().unwrap();
        let error = implemented(operation, &Query::of(&uri)).err()?;
        Some(error.code().clone())
    }

    #[test]
    fn an_unknown_subresource_does_not_become_a_put_or_a_delete() {
        let not_implemented = Some(S3ErrorCode::NotImplemented);
        assert_eq!(refusal("PutObject", "encryption"), not_implemented);
        assert_eq!(refusal("DeleteBucket", "abac="), not_implemented);
        assert_eq!(refusal("PutBucketPolicy", "policy"), not_implemented);
        let invalid = Some(S3ErrorCode::InvalidArgument);
        assert_eq!(refusal("PutObject", "partNumber=1"), invalid);
        assert_eq!(refusal("PutObject", "x-id=PutObject&x-amz-meta-a="), None);
        assert_eq!(refusal("DeleteObject", "versionId=null"), None);
        assert_eq!(refusal("ListObjects", "prefix="), None);
    }
}
