//! Uploads from HTML forms. Each becomes a `PutObject`, because s3s would hold a file of unknown length in memory.

mod parser;
mod policy;

use super::Pipeline;
use crate::auth::{self, Signer, version2};
use crate::gateway::Gateway;
use crate::listing::url_encode;
use crate::{host, xml};
use http::header::{CONTENT_TYPE, ETAG, HOST, HeaderMap, HeaderName, HeaderValue, LOCATION};
use http::request::Parts;
use http::{Method, StatusCode};
use parser::{Fields, Parser};
use policy::Policy;
use s3s::dto::{StreamingBlob, Tagging};
use s3s::path::S3Path;
use s3s::{Body, HttpResponse, S3Result, s3_error};
use std::ops::RangeInclusive;

/// The starts of the names of fields that mean the same as the headers of a put.
const HEADERS: &[&str] = &[
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-md5",
    "content-type",
    "expires",
    "x-amz-acl",
    "x-amz-checksum-",
    "x-amz-grant-",
    "x-amz-meta-",
    "x-amz-object-lock-",
    "x-amz-server-side-encryption",
    "x-amz-storage-class",
    "x-amz-tagging",
    "x-amz-website-",
];

/// The allowed lengths of a body that declares none. It is in the request's extensions.
#[derive(Clone)]
pub(crate) struct FileLength(pub RangeInclusive<u64>);

pub(super) fn is_form(headers: &HeaderMap) -> bool {
    headers.get_all(CONTENT_TYPE).iter().any(|value| {
        let value = value.as_bytes().to_ascii_lowercase();
        value.trim_ascii().starts_with(b"multipart/form-data")
    })
}

pub(super) async fn upload(
    pipeline: &Pipeline,
    mut head: Parts,
    body: Body,
) -> S3Result<HttpResponse> {
    let gateway = &pipeline.gateway;
    let Some(S3Path::Bucket { bucket }) = gateway.domains.locate(&head) else {
        return Err(s3_error!(
            MethodNotAllowed,
            "a form must be posted to the URL of a bucket"
        ));
    };
    let mut parser = Parser::new(
        head.headers[CONTENT_TYPE].to_str().unwrap_or_default(),
        body,
    )?;
    let (mut fields, file_name) = parser.fields().await?;
    let key = fields.get("key").map(|key| {
        key.replace(
            "${filename}",
            &file_name[..file_name.floor_char_boundary(1_024)],
        )
    });
    let Some(key) = key.filter(|key| !key.is_empty()) else {
        return Err(s3_error!(
            InvalidArgument,
            "the form needs a field 'key' before the field 'file'"
        ));
    };
    crate::key::check(crate::key::canonical(&key))?;
    fields.extend([
        ("key".to_owned(), key.clone()),
        ("bucket".to_owned(), bucket.into()),
    ]);
    let mut lengths = 0..=u64::MAX;
    if let Some((signer, policy)) = authenticate(gateway, &fields).await? {
        auth::check_expiry(&gateway.config, policy.expires()?)?;
        lengths = policy.check(&fields)?;
        head.extensions.insert(signer);
    }
    head.extensions.insert(FileLength(lengths));

    let path = format!(
        "{}/{}",
        head.uri.path().trim_end_matches('/'),
        url_encode(&key)
    );
    let location = host::url(&gateway.config, &head.headers, &path);
    let mut headers = headers_of(&fields)?;
    headers.extend(head.headers.remove(HOST).map(|host| (HOST, host)));
    (head.method, head.headers) = (Method::PUT, headers);
    head.uri = path.parse().map_err(|_| s3_error!(InvalidURI))?;
    let file = futures::stream::try_unfold(parser, |mut parser| async move {
        parser
            .next_of_file()
            .await
            .map(|next| next.map(|bytes| (bytes, parser)))
    });
    let stored = pipeline
        .execute(head, StreamingBlob::wrap(file).into())
        .await?;
    Ok(if stored.status().is_success() {
        success(&fields, stored.into_parts().0.headers, location)
    } else {
        stored
    })
}

/// Verifies the signature of the policy. Returns `None` for an anonymous form.
async fn authenticate(gateway: &Gateway, fields: &Fields) -> S3Result<Option<(Signer, Policy)>> {
    if !["policy", "signature", "x-amz-signature"]
        .iter()
        .any(|name| fields.contains_key(*name))
    {
        return Ok(None);
    }
    let field = |name: &str| {
        let missing = || {
            s3_error!(
                InvalidArgument,
                "the form needs a field '{name}' before the field 'file'"
            )
        };
        fields.get(name).map(String::as_str).ok_or_else(missing)
    };
    let policy = field("policy")?;
    let (access_key, scope, sent) = match field("x-amz-credential") {
        Ok(credential) => match credential.split_once('/') {
            Some((key, scope))
                if scope.ends_with("/s3/aws4_request") && scope.split('/').count() == 4 =>
            {
                (key, Some(scope), field("x-amz-signature")?)
            }
            _ => {
                return Err(s3_error!(
                    InvalidArgument,
                    "expected a credential of the form ACCESS_KEY/YYYYMMDD/REGION/s3/aws4_request"
                ));
            }
        },
        Err(_) => (field("awsaccesskeyid")?, None, field("signature")?),
    };
    let secret = gateway.keys.find(access_key).await?.secret.0;
    let computed = match scope {
        Some(scope) => auth::form_signature(&secret, scope, policy),
        None => version2::sign(&secret, policy.as_bytes()),
    };
    auth::check_signature(sent, &computed)?;
    Ok(Some((
        Signer(access_key.to_owned()),
        Policy::parse(policy)?,
    )))
}

fn headers_of(fields: &Fields) -> S3Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (field, text) in fields {
        let invalid = || {
            s3_error!(
                InvalidArgument,
                "the field {field:?} of the form is invalid"
            )
        };
        let (name, text) = match field.as_str() {
            "acl" => ("x-amz-acl", text.clone()),
            "tagging" => {
                let tags = xml::decode::<Tagging>(text.as_bytes())
                    .ok_or_else(invalid)?
                    .tag_set
                    .into_iter();
                let pairs = tags.map(|tag| {
                    [tag.key, tag.value]
                        .map(|text| url_encode(&text.unwrap_or_default()))
                        .join("=")
                });
                ("x-amz-tagging", Vec::from_iter(pairs).join("&"))
            }
            name if HEADERS.iter().any(|start| name.starts_with(start)) => (name, text.clone()),
            _ => continue,
        };
        let name = HeaderName::try_from(name).map_err(|_| invalid())?;
        headers.insert(name, text.into_bytes().try_into().map_err(|_| invalid())?);
    }
    Ok(headers)
}

/// The response that the form asks for. `headers` are those of the put.
fn success(fields: &Fields, mut headers: HeaderMap, mut location: String) -> HttpResponse {
    let field = |name: &str| fields.get(name).map_or("", String::as_str);
    let (bucket, key) = (field("bucket"), field("key"));
    let etag = headers
        .get(ETAG)
        .and_then(|etag| etag.to_str().ok())
        .unwrap_or_default();
    let is_url = |url: &&str| url.starts_with("http://") || url.starts_with("https://");
    let redirect = [field("success_action_redirect"), field("redirect")]
        .into_iter()
        .find(is_url);
    let mut response = HttpResponse::new(Body::empty());
    match (redirect, field("success_action_status")) {
        (Some(url), _) => {
            let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
            let separator = if url.contains('?') { '&' } else { '?' };
            location = format!(
                "{url}{separator}bucket={bucket}&key={}&etag={}{fragment}",
                url_encode(key),
                url_encode(etag)
            );
            *response.status_mut() = StatusCode::SEE_OTHER;
        }
        (None, "200") => {}
        (None, "201") => {
            let document = [
                ("Location", location.as_str()),
                ("Bucket", bucket),
                ("Key", key),
                ("ETag", etag),
            ];
            response = xml::response(StatusCode::CREATED, "PostResponse", &document);
        }
        (None, _) => *response.status_mut() = StatusCode::NO_CONTENT,
    }
    headers.extend(HeaderValue::try_from(location.into_bytes()).map(|value| (LOCATION, value)));
    response.headers_mut().extend(headers);
    response
}
