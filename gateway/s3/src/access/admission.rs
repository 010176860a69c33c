//! Admits a request whose operation is known, before any of its body is read.

use super::{Action, Guest, Scope, not_public};
use crate::auth::Signer;
use crate::context::Context;
use crate::dispatch::OPERATIONS;
use crate::error::{not_implemented, printable};
use crate::exchange::Exchange;
use crate::gateway::Gateway;
use crate::key;
use crate::request::Query;
use crate::settings::Settings;
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use s3s::access::{S3Access, S3AccessContext};
use s3s::{S3Result, s3_error};
use std::sync::Arc;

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

/// In a request's extensions: its user lacks permission, so it relies on grants.
#[derive(Clone)]
pub(crate) struct AsGuest;

/// In the extensions of a request that s3s gets twice.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pass {
    /// The request must not execute. It is admitted if its [`Exchange`] has an operation afterwards.
    AdmitOnly,
    /// The request already has its turn.
    Admitted,
}

/// In a request's extensions: its bucket.
#[derive(Clone)]
pub(crate) struct BucketName(pub String);

/// Gives a request its turn and its [`Context`].
pub(crate) struct Admission(pub Arc<Gateway>);

/// The action of a request, and its object.
#[derive(Clone, Copy)]
struct Asked<'a> {
    action: Action,
    bucket: &'a str,
    /// A key, or the prefix of a listing. `None` if the keys are in the body, and the operation checks each.
    key: Option<&'a str>,
}

impl Admission {
    async fn admit(&self, request: &mut S3AccessContext<'_>) -> S3Result<()> {
        let extensions = request.extensions_mut();
        let exchange = extensions
            .get::<Arc<Exchange>>()
            .cloned()
            .ok_or_else(not_public)?;
        let signer = extensions.remove::<Signer>();
        let is_guest = extensions.remove::<AsGuest>().is_some();
        let pass = extensions.remove::<Pass>();
        if signer.is_some() {
            exchange.peer.slot.establish();
        }
        let query = Query::of(request.uri());
        let (operation, action) = implemented(request.s3_op().name(), &query)?;
        if !UPLOADS.contains(&operation) {
            check_body_len(request.headers(), self.0.config.limits.xml_len)?;
        }
        let bucket = request
            .s3_path()
            .get_bucket_name()
            .unwrap_or_default()
            .to_owned();
        // s3s refuses a parameter that occurs twice, so this is the prefix that will be listed.
        let key = if action.is_on_object() {
            request.s3_path().get_object_key()
        } else {
            Some(key::canonical(query.get("prefix").unwrap_or_default()))
        };
        if pass != Some(Pass::Admitted) {
            if let Some(Signer(access_key)) = &signer {
                let uid = self.0.keys.find(access_key).await?.user.uid;
                exchange.signer.get_or_init(|| uid);
            }
            exchange.take_turn(&self.0).await?;
        }
        let mut context = self
            .context(
                signer,
                is_guest,
                Asked {
                    action,
                    bucket: &bucket,
                    key,
                },
            )
            .await?;
        if let (Action::Put, Some(key), Some(_)) = (action, key, &context.scope.guest) {
            let path = key::path(context.root(), &bucket, key)?;
            Box::pin(super::movers::check_change(&context, &path)).await?;
        }
        exchange.operation.set(operation).ok();
        if pass == Some(Pass::AdmitOnly) {
            // Only an error stops s3s. The client never sees it.
            return Err(s3_error!(InternalError));
        }
        context.exchange = Some(exchange);
        request.extensions_mut().insert(context);
        request.extensions_mut().insert(BucketName(bucket));
        Ok(())
    }

    async fn context(
        &self,
        signer: Option<Signer>,
        is_guest: bool,
        asked: Asked<'_>,
    ) -> S3Result<Context> {
        let Some(Signer(access_key)) = signer else {
            return self.guest(Scope::default(), false, asked).await;
        };
        let found = self.0.keys.find(&access_key).await?;
        let mut own = Context::new(Arc::clone(&self.0), found.user);
        own.scope.limits = found.limits;
        if let Some(key) = asked.key {
            own.scope.check(asked.action, asked.bucket, key)?;
        }
        if is_guest {
            return self.guest(own.scope, true, asked).await;
        }
        // A write cannot be repeated after a refusal, so it is decided here. Listing uploads needs the right to write.
        if (asked.action == Action::ListParts
            || (asked.action.is_on_object() && !asked.action.is_read()))
            && let Ok(guest) = self.guest(own.scope.clone(), true, asked).await
            && guest.user.uid != own.user.uid
            && !Box::pin(may_write(&own, asked)).await
        {
            return Ok(guest);
        }
        Ok(own)
    }

    async fn guest(
        &self,
        mut scope: Scope,
        is_signed: bool,
        asked: Asked<'_>,
    ) -> S3Result<Context> {
        let Asked {
            action,
            bucket,
            key,
        } = asked;
        if bucket.is_empty() {
            return Err(not_public());
        }
        let guest = Guest {
            settings: Settings::cached(&self.0, bucket).await?,
            is_signed,
        };
        let is_granted = match key {
            // The object's own ACL may grant this, so it is checked when the object is opened.
            _ if action == Action::Get => true,
            Some(key) => guest.may(action, bucket, key),
            None => guest.may(action, bucket, "") || guest.settings.policy.mentions(action),
        };
        let owner = guest
            .settings
            .owner
            .as_ref()
            .filter(|_| is_granted)
            .cloned()
            .ok_or_else(not_public)?;
        scope.guest = Some(guest);
        Ok(Context {
            scope,
            ..Context::new(Arc::clone(&self.0), owner)
        })
    }
}

/// Whether a user may write to the directory of the key, or of a key at the top of the bucket.
async fn may_write(context: &Context, asked: Asked<'_>) -> bool {
    match key::path(context.root(), asked.bucket, asked.key.unwrap_or("key")) {
        Ok(path) => context
            .client
            .find_object(&path)
            .await
            .is_ok_and(|lookup| lookup.may_add),
        Err(_) => false,
    }
}

#[async_trait::async_trait]
impl S3Access for Admission {
    async fn check(&self, request: &mut S3AccessContext<'_>) -> S3Result<()> {
        self.admit(request).await.map_err(printable)
    }
}

/// Returns the name and the action of an operation that the gateway implements.
///
/// A subresource that s3s does not know must not be ignored: `PUT /b/k?unknown` would overwrite the object.
fn implemented(name: &str, query: &Query) -> S3Result<(&'static str, Action)> {
    let Some((operation, action)) = OPERATIONS.iter().copied().find(|(known, _)| *known == name)
    else {
        return Err(not_implemented(name));
    };
    // MinIO's clients would take a listing for a stream of notifications.
    if operation == "ListObjects" && query.get("events").is_some() {
        return Err(not_implemented("ListenBucketNotification"));
    }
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
    Ok((operation, action))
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
        assert_eq!(refusal("PutBucketWebsite", "website"), not_implemented);
        assert_eq!(refusal("ListObjects", "events=s3:*"), not_implemented);
        let invalid = Some(S3ErrorCode::InvalidArgument);
        assert_eq!(refusal("PutObject", "partNumber=1"), invalid);
        assert_eq!(refusal("PutObject", "x-id=PutObject&x-amz-meta-a="), None);
        assert_eq!(refusal("DeleteObject", "versionId=null"), None);
        assert_eq!(refusal("ListObjects", "prefix="), None);
    }
}
