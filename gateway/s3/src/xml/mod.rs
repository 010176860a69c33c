//! Converts the documents of S3 to and from XML.

mod canonical;
mod schema;

pub(crate) use canonical::canonical;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, StatusCode};
use s3s::xml::{Deserialize, Deserializer, Serialize, Serializer};
use s3s::{Body, HttpResponse, S3Response};

const XML: HeaderValue = HeaderValue::from_static("application/xml");

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    value
        .serialize(&mut Serializer::new(&mut bytes))
        .expect("writing to memory cannot fail");
    escape_returns(&bytes).unwrap_or(bytes)
}

/// Returns `None` unless all of the document is understood.
pub(crate) fn decode<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Option<T> {
    // Callers say which document is invalid.
    let document = canonical(bytes).ok()?;
    let mut parser = Deserializer::new(document.as_bytes());
    T::deserialize(&mut parser)
        .ok()
        .filter(|_| parser.expect_eof().is_ok())
}

/// In a response's extensions: the document that replaces its body.
#[derive(Clone)]
struct Reply(Bytes);

/// A response whose document can contain control characters, as keys and tags can. s3s would send a 500 instead, even
/// after a change has been applied.
///
/// s3s gets an empty output, in which the caller sets the fields that are headers. [`insert_reply`] supplies the body.
pub(crate) fn reply<T: Serialize + Default>(document: &T) -> S3Response<T> {
    let mut bytes = Vec::new();
    let mut writer = Serializer::new(&mut bytes);
    let written = writer.decl().and_then(|()| document.serialize(&mut writer));
    written.expect("writing to memory cannot fail");
    let mut response = S3Response::new(T::default());
    response.extensions.insert(Reply(bytes.into()));
    response
}

/// Gives a response from s3s the document of its [`reply`], if it has one.
pub(crate) fn insert_reply(response: &mut HttpResponse) {
    if let Some(Reply(document)) = response.extensions_mut().remove() {
        *response.body_mut() = document.into();
    }
}

/// A response with a document of text elements, for which s3s has no type.
pub(crate) fn response(status: StatusCode, root: &str, fields: &[(&str, &str)]) -> HttpResponse {
    let mut bytes = Vec::new();
    let mut writer = Serializer::new(&mut bytes);
    let written = writer.decl().and_then(|()| {
        writer.element(root, |writer| {
            fields
                .iter()
                .try_for_each(|(name, text)| writer.content(name, *text))
        })
    });
    written.expect("writing to memory cannot fail");
    let mut response = HttpResponse::new(Body::from(bytes));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, XML);
    response
}

/// Makes the carriage returns in a document survive parsing. The contents of objects are streams, and stay as they are.
pub(crate) fn preserve_returns(response: &mut HttpResponse) {
    let is_xml = response
        .headers()
        .get(CONTENT_TYPE)
        .is_some_and(|kind| kind == XML);
    let document = response.body().bytes().filter(|_| is_xml);
    if let Some(escaped) = document.and_then(|bytes| escape_returns(&bytes)) {
        *response.body_mut() = Body::from(escaped);
    }
}

/// Parsers turn a bare carriage return into a line feed. Returns `None` if there is none.
fn escape_returns(document: &[u8]) -> Option<Vec<u8>> {
    memchr::memchr(b'\r', document)?;
    Some(Vec::from_iter(document.split(|byte| *byte == b'\r')).join(&b"&#13;"[..]))
}
