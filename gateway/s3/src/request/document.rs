//! Replaces the XML body of a request with its [canonical form](xml::canonical).
//!
//! Only an admitted request may fill memory with its body, and s3s has no hook between admission and parsing. So s3s
//! gets such a request twice: first without the body, only to route and admit it.

use super::{Pipeline, Query};
use crate::access::Pass;
use crate::exchange::Exchange;
use crate::host::Domains;
use crate::{object, xml};
use bytes::Bytes;
use futures::TryStreamExt;
use http::Method;
use http::request::Parts;
use s3s::path::S3Path;
use s3s::{Body, HttpResponse, S3Result, s3_error};
use std::sync::Arc;

/// The operations whose bodies are not XML.
const OTHER_BODIES: [&str; 6] = [
    "CopyObject",
    "CreateMultipartUpload",
    "PutBucketPolicy",
    "PutObject",
    "UploadPart",
    "UploadPartCopy",
];

/// In a request's extensions: its canonical body.
#[derive(Clone)]
pub(crate) struct Document(Bytes);

impl Document {
    /// The contents of the first element with this name, in canonical form.
    pub fn element(&self, name: &str) -> Option<String> {
        let text = String::from_utf8_lossy(&self.0);
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        Some(rest.split_once(&format!("</{name}>"))?.0.to_owned())
    }
}

/// Whether a request can have an XML body. The usual uploads cannot, and so need only one pass.
pub(super) fn is_possible(domains: &Domains, head: &Parts) -> bool {
    let is_of_upload = |(name, _): &(String, String)| {
        matches!(name.as_str(), "partNumber" | "uploadId" | "x-id") || name.starts_with("X-Amz-")
    };
    let is_upload = || {
        matches!(domains.locate(head), Some(S3Path::Object { .. }))
            && Query::of(&head.uri).0.iter().all(is_of_upload)
    };
    head.method == Method::POST || (head.method == Method::PUT && !is_upload())
}

pub(super) async fn execute(
    pipeline: &Pipeline,
    mut head: Parts,
    mut body: Body,
) -> S3Result<HttpResponse> {
    head.extensions.insert(Pass::AdmitOnly);
    let refusal = pipeline.call(head.clone(), Body::empty()).await;
    let exchange = head.extensions.get::<Arc<Exchange>>();
    let Some(operation) = exchange.and_then(|exchange| exchange.operation.get()) else {
        return Ok(refusal);
    };
    if !OTHER_BODIES.contains(operation) {
        let document = read(body, pipeline.gateway.config.limits.xml_len).await?;
        head.extensions.insert(Document(document.clone()));
        body = document.into();
    }
    head.extensions.insert(Pass::Admitted);
    Ok(pipeline.call(head, body).await)
}

async fn read(mut body: Body, len_max: usize) -> S3Result<Bytes> {
    let mut sent = Vec::new();
    while let Some(bytes) = body.try_next().await.map_err(object::body_error)? {
        if sent.len() + bytes.len() > len_max {
            return Err(s3_error!(
                MaxMessageLengthExceeded,
                "the body of this request is limited to {len_max} bytes"
            ));
        }
        sent.extend_from_slice(&bytes);
    }
    if sent.is_empty() {
        Ok(Bytes::new())
    } else {
        xml::canonical(&sent).map(Bytes::from)
    }
}
